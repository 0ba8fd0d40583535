"""What is sent over each link, in which format and when."""
