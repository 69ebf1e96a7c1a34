"""Turns a seed into a plan: the founding of a cluster, and up to three incidents. A check follows each.

The seed's remainder by four selects the kind of plan: see KINDS. `generate_copies` draws another kind, in which
the operator works only on spare machines.
"""

import random
import re
from dataclasses import dataclass

from machines import MACHINES, SPARES, without

# etcd's procedures, the same with one mistake, kv's own ways among etcd's, and etcd's procedures with a second failure.
KINDS = ["correct", "mistake", "own", "failure"]


@dataclass
class Plan:
    name: str
    line: str
    # False if the operator makes a mistake, or a second failure interrupts a procedure.
    is_correct: bool = True

    def needs_kv(self):
        """Returns true if etcd lacks a step. Each check then names the machines that must serve."""
        return "check:" in self.line


class Incidents:
    """Draws what can happen to a cluster of `members`. Each incident is its steps, and the members after them."""

    def __init__(self, rng, members):
        self.rng, self.members = rng, members
        self.one = rng.choice(members)
        self.rest = without(members, self.one)
        self.spare = rng.choice(without(MACHINES, members))
        self.down = rng.choice(["kill", "kill", "stop"])
        # The machines that are added after a recovery.
        self.added = rng.choice([self.rest or self.spare] * 3 + [self.some(self.rest or self.spare, least=0)])

    def some(self, machines, least=1):
        count = self.rng.randint(min(least, len(machines)), len(machines))
        return "".join(sorted(self.rng.sample(machines, count)))

    def maybe(self, steps):
        return self.rng.choice([steps, ""])

    def starts(self, machines):
        """Starts the machines together, or one by one in any order."""
        in_turn = " ".join(f"start:{machine}" for machine in self.rng.sample(machines, len(machines)))
        return self.rng.choice([f"start:{machines}", in_turn, in_turn]) if machines else ""

    def joins(self, machines):
        def join(machine):
            voter = f"announce:{machine} start:{machine}"
            learner = f"announce-learner:{machine} start:{machine} promote:{machine}"
            return f"{self.rng.choice(['wipe', 'drop'])}:{machine} {self.rng.choice([voter, voter, learner])}"

        return " ".join(map(join, self.rng.sample(machines, len(machines))))

    def forced(self):
        """The flag leaves the unit before or after the others join, with or without a restart."""
        one, joins = self.one, self.joins(self.added)
        return self.rng.choice([
            f"force:{one} unforce:{one} restart:{one} {joins}",
            f"force:{one} unforce:{one} {joins}",
            f"force:{one} {joins} unforce:{one}",
            f"force:{one} {joins} unforce:{one} restart:{one}",
        ])

    def correct(self):
        rng, members, one, rest, spare = self.rng, self.members, self.one, self.rest, self.spare
        all_down, token = f"{self.down}:{members}", self.maybe("token")
        few, regrown, successor = self.some(members), one + self.added, rng.choice([one, spare])
        other = rng.choice([members, members, self.some(MACHINES)[:3]])
        first_start = rng.choice([f"start:{one}", f"force:{one} unforce:{one}"])

        incidents = [
            (f"{self.down}:{few} {self.starts(few)}", members),
            (f"{all_down} {self.forced()}", regrown),
            (f"{all_down} {self.forced()}", regrown),
            (f"{all_down} {token} restore:{one}/{rng.choice([one, members])} {self.forced()}", regrown),
            (f"{all_down} {token} restore:{members} {self.maybe('flags:' + members)} {self.starts(members)}", members),
            (f"{all_down} {token} restore:{other} flags:{other} {self.starts(other)}", other),
            (f"{all_down} {token} restore:{one} {self.maybe('flags:' + one)} start:{one} {self.joins(self.added)}", regrown),
            (f"{all_down} restore:{one}/bare {first_start} update:{one} {self.joins(self.added)}", regrown),
            (f"{all_down} wipe:{other} {token} found:{other}", other),
            (f"wipe:{spare} move:{one}{spare}", rest + spare),
        ]
        if len(members) < 3:
            incidents.append((self.joins(spare), members + spare))
        if rest:
            dies = self.maybe(f"kill:{one}") if len(members) > 2 else ""
            incidents.append((f"{dies} remove:{one} kill:{one} {self.joins(successor)}", rest + successor))
            incidents.append((f"remove:{one} kill:{one}", rest))
        return rng.choice(incidents)

    def slip(self):
        """A correct procedure in which the operator skips a step or a machine."""
        line, after = self.correct()
        steps = line.split()
        at = self.rng.randrange(len(steps))
        action, _, machines = steps[at].partition(":")

        if len(machines) > 1 and machines.isdigit() and action != "move":
            cluster = f"/{machines}" if action in ("restore", "flags", "found") else ""
            steps[at] = f"{action}:{without(machines, self.rng.choice(machines))}{cluster}"
        else:
            del steps[at]
        return " ".join(steps), after

    def mistake(self):
        rng, members, one, spare = self.rng, self.members, self.one, self.spare
        if rng.random() < 0.3:
            return self.slip()

        all_down, token, check = f"{self.down}:{members}", self.maybe("token"), self.maybe("check")
        few, old, regrown = self.some(members), self.rest or spare, one + self.added
        restore_few = f"{token} restore:{few}/{rng.choice([members, few, 'bare'])} {self.starts(few)}"
        target = rng.choice(old)
        return rng.choice([
            (f"{self.maybe(all_down)} wipe:{few} {self.starts(members)}", members),
            (f"{all_down} force:{one} {self.maybe('unforce:' + one)} {check} {self.starts(old)}", one),
            (f"{all_down} force:{one} unforce:{one} wipe:{self.some(old)} {self.starts(old)}", one),
            (f"force:{one} unforce:{one} {self.joins(self.added)}", regrown),
            (f"{all_down} force:{one} {self.joins(self.added)} check {self.down}:{self.some(regrown)} {self.starts(regrown)}", regrown),
            (f"{all_down} force:{few} unforce:{few} {self.starts(members)}", few[0]),
            (restore_few, members),
            (f"{all_down} {restore_few} {check} {self.starts(members)}", members),
            (f"{all_down} {token} restore:{one} start:{one} {check} {self.starts(old)} {self.maybe('restart:' + one)}", one),
            (f"{self.maybe(all_down)} wipe:{old} {token} found:{old}/{rng.choice([old, old + one])} check start:{one}", old),
            (f"keep:{one} check {self.maybe(all_down)} putback:{one} {self.starts(members)}", members),
            (f"stop:{one} copy:{one}{target} {self.starts(one + target)}", members),
        ])

    def failure(self):
        """A correct procedure, with a failure between any two steps."""
        line, after = self.correct()
        steps = line.split()
        victim = self.rng.choice(self.members + after)
        late = self.starts(self.some(self.members, least=2))

        event, end = self.rng.choice([
            (f"kill:{victim} start:{victim}", ""),
            (f"kill:{victim}", f"check start:{victim}"),
            (f"wipe:{victim} start:{victim}", ""),
            (f"kill:{MACHINES} {self.starts(after)}", ""),
            (late, ""),
        ])
        steps.insert(self.rng.randint(1, len(steps)), event)
        return " ".join([*steps, end]), after

    def own(self, has_join):
        """kv's own ways, as the guides describe them, but with any order of starts, and with the old units."""
        members, one, rest, spare = self.members, self.one, self.rest, self.spare
        all_down = f"{self.down}:{members}"
        restore = f"recover-from:{one}" + ("" if has_join else f"/{members}")

        incidents = [
            (f"{all_down} {f'wipe:{rest}' * bool(rest)} recover:{one} {self.starts(members)}", members),
            (f"wipe:{members} {restore} {self.starts(members)}", members),
        ]
        if rest:
            incidents.append((f"wipe:{rest} recover:{one} {self.starts(rest)}", members))
            old_ones_return = f"start:{one} {self.starts(rest)} check:{one}"
            incidents.append((f"{all_down} recover:{one} {old_ones_return} wipe:{rest} {self.starts(rest)}", members))
        if has_join:
            incidents.append((f"wipe:{members} {self.starts(members)} {restore}", members))
            incidents.append((f"wipe:{members} init:{one} {self.starts(members)}", members))
        if has_join and len(members) > 2:
            incidents.append((f"wipe:{one} start:{one}", members))
        if has_join and len(members) < 3:
            incidents.append((f"join:{members}{spare} wipe:{spare} restart:{members} start:{spare}", members + spare))
        return self.rng.choice(incidents)


def founding(rng, members, kind):
    incidents = Incidents(rng, members)
    grown = f"found:1 {' '.join(incidents.joins(machine) for machine in members[1:])}"
    ways = [f"found:{members}"] * 3 + [grown] * 3 + [f"etcd:{members} found:{members} check stop:{members} migrate:{members} start:{members}"]
    if kind == "failure":
        # The third founder is late.
        ways.append(f"flags:{members} start:{members[:2]}")
    if kind == "own":
        ways = ways[:-1] + [f"join:{members} init:{incidents.one} {incidents.starts(members)}"] * 4
    return rng.choice(ways)


def generate(seed):
    rng = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    members = rng.choice(["1", "12", "12"] + ["123"] * 7)
    check = lambda: f"check:{members}" if kind == "own" else "check"
    parts = [f"{founding(rng, members, kind)} {check()}"]
    has_join = parts[0].startswith("join")

    count = rng.choice([1, 2, 2, 3])
    special = rng.randrange(count)
    for number in range(count):
        incidents = Incidents(rng, members)
        if kind == "own" and (has_join or number == count - 1):
            steps, after = incidents.own(has_join)
            # After these steps, the flags of a member may list no founder. The guide then asks for new ones.
            if re.search("restore:|remove:|move:", " ".join(parts)):
                steps = re.sub(r"recover(?:-from)?:(\d)\S*", r"\g<0> relist:\1", steps)
        elif kind in ("mistake", "failure") and number == special:
            steps, after = getattr(incidents, kind)()
        else:
            steps, after = incidents.correct()

        if re.search("restore|recover-from", steps):
            parts[-1] += " save"
        members = "".join(sorted(after))
        parts.append(f"{steps} {check()}")

    return Plan(f"seed-{seed}", " ".join(" ".join(parts).split()), is_correct=kind in ("correct", "own"))


def production(rng):
    """Returns the steps that lead to a cluster in production, and its members."""
    return rng.choice([
        ("found:1", "1"),
        ("found:1", "1"),
        ("found:123", "123"),
        ("found:123", "123"),
        ("found:1 announce:2 start:2 announce:3 start:3", "123"),
        ("found:123 remove:3 kill:3 announce:4 start:4", "124"),
        ("found:123 check:123 kill:123 wipe:23 recover:1 start:1 start:23", "123"),
        ("found:123 check:123 save kill:123 restore:123 start:123", "123"),
        ("join:123 init:1 start:123", "123"),
    ])


def copy_on_a_spare(rng, members, original):
    """Returns the steps that start a disk image, a backup or no data on a spare machine. Also returns whether its
    members can then be changed: an image that was not forced is still a member of production."""
    spare = SPARES[0]
    # Its own flags, a member's flags with another address, or all addresses.
    listed = rng.choice([spare, SPARES] + [members.replace(original, spare)] * 3 + [members + spare] * 2)
    flags = f"{rng.choice(['token', ''])} flags:{spare}/{listed}"

    start, force, recover = f"start:{spare}", f"force:{spare} unforce:{spare}", f"recover:{spare} start:{spare}"
    image, backup = f"putback:{original}/{spare}", f"restore:{spare}/{listed}"
    steps, is_separate = rng.choice([
        (start, True),
        (f"{image} {start}", len(members) == 1),
        (f"{image} {force}", True),
        (f"{image} {recover}", True),
        (f"{backup} {start}", True),
        (f"{backup} {force}", True),
        (f"{backup} {force}", True),
        (f"{backup} {recover}", True),
        (f"recover-from:{spare} {start}", True),
    ])
    return f"{flags} {steps}", is_separate


def generate_copies(seed):
    """Production is never touched, except for one restart. It must serve its newest write, whatever a copy does."""
    rng = random.Random(seed)
    founded, members = production(rng)
    original = rng.choice(members)
    copied, is_separate = copy_on_a_spare(rng, members, original)

    first, second = SPARES
    uses = [f"write:{first}", f"restart:{first}"]
    if is_separate:
        typo = f"{rng.choice(['announce', 'announce-learner'])}:{rng.choice(members)}"
        uses += [f"announce-learner:{second} start:{second} promote:{second}", typo, typo]
    used = " ".join(rng.sample(uses, rng.randint(1, 2)))

    check = f"check:{members}"
    saved = f"keep:{original}" if "putback" in copied else "save"
    line = f"{founded} {check} {saved} {check} aside {copied} {used} {check} restart:{members} {check}"
    return Plan(f"copies-{seed}", " ".join(line.split()))
