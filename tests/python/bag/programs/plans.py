import dataclasses


class Plan:
    def __init__(self, features):
        self.features = features


@dataclasses.dataclass(frozen=True)
class Region:
    name: str


FREE, PAID, LOOP = Plan(["mail"]), Plan(["mail", "phone"]), Plan([])
LOOP.features.append(LOOP)
OTHERS = {"team": Plan({"seats"}), "trial": Plan([])}
EUROPE, NOTHING, RULE = Region("eu"), {}, Plan(FREE)


def find():
    return [PAID, OTHERS["team"], OTHERS["trial"], EUROPE, NOTHING, FREE, LOOP]
