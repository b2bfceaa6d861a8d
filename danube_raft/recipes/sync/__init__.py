"""The recipes for `MetadataStore`."""
