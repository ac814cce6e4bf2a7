"""HTTP semantics: URLs, content encodings, conditional requests, ranges and built-in pages."""
