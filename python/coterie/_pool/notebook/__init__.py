"""What a pool does only in a notebook. Other programs never import this package.

- `cells.py`: each cell gets fresh workers.
- `changes.py`: a call carries the globals that its cell has changed.
"""
