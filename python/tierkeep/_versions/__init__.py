"""The differences between the releases of other libraries, in one module for each."""
