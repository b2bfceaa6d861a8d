"""The client for threads: `MetadataStore` and its watches, mirrors, leases and locks."""
