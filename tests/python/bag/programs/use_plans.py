import multiprocessing
import operator
import warnings

import plans
from plans import EUROPE, LOOP, NOTHING, OTHERS, PAID, RULE, find

from coterie import bag

WANTED = {plans.FREE}


def compare(_):
    ours = [PAID, OTHERS["team"], CHOSEN, EUROPE, NOTHING, *WANTED, LOOP]
    return *map(operator.is_, ours, find()), PAID.features, RULE.features is CHOSEN, plans.FREE.features


if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    multiprocessing.set_start_method("spawn")
    PAID.features.append("fax")
    RULE.features = CHOSEN = OTHERS["trial"]
    print(compare(0), *bag.from_sequence([0]).map(compare).compute(processes=1), sep="\n")
