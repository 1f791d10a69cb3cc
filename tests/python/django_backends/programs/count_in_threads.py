import sys
from concurrent.futures import ThreadPoolExecutor

from coterie.django import Cache

Cache(sys.argv[1], {}).add("hits", 0, None)
print("ready", flush=True)
sys.stdin.read()
with ThreadPoolExecutor(8) as executor:
    print(*executor.map(lambda _: Cache(sys.argv[1], {}).incr("hits"), range(80)))
