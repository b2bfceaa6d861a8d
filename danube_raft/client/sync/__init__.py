"""The synchronous client: `MetadataStore` and its watches, mirrors, leases and locks."""
