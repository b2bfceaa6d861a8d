"""The asyncio client: `AsyncMetadataStore` and its watches, mirrors, leases and locks."""
