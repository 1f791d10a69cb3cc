FACTOR, OFFSETS = 2, []
is_loaded, model = False, None


def load():
    global is_loaded, model
    if not is_loaded:
        is_loaded, model = True, abs


def begin(factor):
    global FACTOR
    FACTOR = factor


def scale(x):
    load()
    return model(x) * FACTOR + sum(OFFSETS)
