"""Small classes for teaching and first experiments, which run real protocols.

===================================  ==========================================================================
class or function                    what it shows
===================================  ==========================================================================
:class:`Node`                        gossip, an election by weight, votes, requests, a backup copy
:class:`DistributedSystem`           a group of nodes: majority decisions, load balancing, backups
:class:`Paxos`, :func:`paxos`        consensus on a single value, which never changes
:class:`Raft`, :func:`raft`          one leader in each term, and a replicated log
:class:`Ledger`                      a chain of blocks on which nodes agree although some of them lie
:func:`play`                         any of these protocols as an animation, with your own faults
:func:`tabulate`                     the messages and delays of many runs of :func:`play`, as a table
:func:`picture`                      the messages of two-phase commit, Paxos and the ledger, as a diagram
:class:`PaxosProposer` and others    the same protocols by hand, one message after the other
:class:`Coordinator`                 messages of :func:`coterie.two_phase_commit` and similar functions
===================================  ==========================================================================

The classes are plain objects, and a protocol core in Rust decides each step. The manual's page "Classic
protocols" lists their guarantees. Each core is tested in simulations with the faults that it tolerates. Paxos, Raft and the election tolerate
crashes of a minority, and lost, duplicated and late messages. The ledger also tolerates lies. Gossip and two-phase
commit stay correct in a network partition. For data that must survive this process, see :func:`coterie.connect`.

Notes
-----
Each call reads the objects' attributes, lets the core decide, and delivers the outcome through their public
methods, which a subclass may override. What a node has promised or logged is kept beside the node, and not among
its attributes, because programs print and serialize those. A group copies the list that it is given, because
programs go on to shuffle and shorten theirs.

If you have written such classes yourself, as an exercise, these members may not behave as yours did:

- ``Node.requests`` and ``Node.votes`` are lists that also serve as counters. After ``run()``, ``votes`` has the
  node's own vote, and then those of all nodes.
- ``Node.process_request`` gets the request, unless your version takes no argument. The system returns its answer.
- In ``Node.receive_data``, the newer value wins. The weight in ``Node.receive_weight`` is the sender's, and starts
  an election.
- To change a ``DistributedSystem``, change its ``nodes``, ``backups`` or ``primary``, and not the list that you
  passed.
- ``DistributedSystem.select_node`` is round robin, unless you pass a ``policy`` or override it.
- ``DistributedSystem.set_backup`` writes ``data``, too. Only the system's methods replicate, not the primary's.
- ``Participant`` has one method, ``receive``. Override that one, instead of adding ``prepare``, ``commit`` and
  ``abort``.
- ``Paxos.nodes``, ``Raft.nodes`` and ``Raft.log`` are read-only. Use ``crash``, ``restart``, ``add``, ``remove`` and
  ``append``.
- ``Raft.current_term`` and ``Raft.voted_for`` are the read-only results of real elections.
- ``ConsistentHash.nodes`` and ``Balancer.backends`` are copies. Use ``add_node`` and ``remove_node``, or ``add``
  and ``remove``.
- Copies and pickles work, except for a ``Raft``, a ``RaftLeader``, a ``RaftFollower`` and a ``Ledger``. A copy of
  an object of your own class lacks what it has promised or logged.

Examples
--------
>>> from coterie import textbook
>>> raft = textbook.Raft(["a", "b", "c"])
>>> raft.start()
>>> raft.current_term, raft.voted_for == raft.leader
(1, True)
>>> textbook.Paxos(["a", "b", "c"]).propose("blue")
'blue'
"""

# ruff: noqa: F403 - each module says in its `__all__` what is public
from __future__ import annotations

from coterie._base.exports import publish_classes as _publish_classes
from coterie.textbook import (
    _commit,
    _ledger,
    _nodes,
    _paxos,
    _paxos_roles,
    _paxos_steps,
    _playing,
    _raft,
    _raft_nodes,
    _raft_roles,
    _system,
)
from coterie.textbook._commit import *
from coterie.textbook._ledger import *
from coterie.textbook._nodes import *
from coterie.textbook._paxos import *
from coterie.textbook._paxos_roles import *
from coterie.textbook._paxos_steps import *
from coterie.textbook._playing import *
from coterie.textbook._raft import *
from coterie.textbook._raft_nodes import *
from coterie.textbook._raft_roles import *
from coterie.textbook._system import *

__all__: list[str] = []
__all__ += _commit.__all__
__all__ += _ledger.__all__
__all__ += _nodes.__all__
__all__ += _paxos.__all__
__all__ += _paxos_roles.__all__
__all__ += _paxos_steps.__all__
__all__ += _playing.__all__
__all__ += _raft.__all__
__all__ += _raft_nodes.__all__
__all__ += _raft_roles.__all__
__all__ += _system.__all__


def __dir__() -> list[str]:
    return sorted(__all__)


_publish_classes(__name__)
