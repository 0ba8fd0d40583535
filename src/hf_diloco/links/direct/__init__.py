"""The direct transport: typed frames over the authenticated streams, served by threads of the calling process."""
