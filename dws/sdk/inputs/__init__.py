"""What a program passes to the client: arguments, content and local files."""
