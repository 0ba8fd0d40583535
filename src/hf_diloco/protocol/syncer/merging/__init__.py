"""When a fragment is due, which updates join its round, and how much they count."""
