"""The recipes for `AsyncMetadataStore`."""
