"""What all services share about a client's request: decoding, authorization, queues and statistics."""
