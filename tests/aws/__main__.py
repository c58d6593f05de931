"""driftless on AWS, judged by programs that others have written; run.sh starts them."""

import unittest

import sandbox

sandbox.isolate()

from cost import Capacity, Cost  # noqa: F401 (`make prove` runs Cost)
from life_cycle import Buckets, LifeCycle, Rights
from logins import Logins
from terraform import Terraform  # noqa: F401 (`make terraform` runs it)

unittest.main(defaultTest=[one.__name__ for one in (LifeCycle, Rights, Buckets, Logins, Capacity)], verbosity=2)
