"""What happens around the routines: their arguments are converted and dispatched, and their results are computed.

foreign                 other libraries' arrays as arguments
dispatch, inference     arguments with masks, objects or unknown lengths
running, containers     `compute` and `persist`, here or on a cluster
"""
