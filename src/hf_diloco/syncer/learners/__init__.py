"""Services for individual learners, from their admission to their eviction."""
