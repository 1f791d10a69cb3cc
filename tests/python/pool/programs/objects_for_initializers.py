"""Objects that an initializer changes and a task reads. The test appends the code that opens the pool."""

# ruff: noqa: F401 - the appended code uses the imports
import coterie


class Model:
    weight = None

    def load(self):
        self.weight = 5

    @classmethod
    def load_all(cls):
        cls.weight = 5

    @classmethod
    def predict(cls, _):
        return cls.weight


model = Model()
alias = table = {}


def fill(target=table):
    target["a"] = 5


def look_up(_, source=table):
    return source["a"]


def closures():
    state = []

    def store():
        state.append(5)

    def fetch(_):
        return state[0]

    return store, fetch


store, fetch = closures()
