"""Runs hvac's Transit tests against VAULT_ADDR, and writes the results to the file in the first argument.

Run it in the root of hvac's source. The file gets a line for each test that did not pass, and one with the counts.
"""
import os
import sys
import types
import unittest

sys.path.insert(0, os.getcwd())

import hvac
from tests import utils

# The suite would otherwise run the vault program, to read its version and to start a server.
utils.get_vault_version_string = lambda: "1.15.0"

from tests.integration_tests.api.secrets_engines.test_transit import TestTransit

client = hvac.Client(url=os.environ["VAULT_ADDR"], token=os.environ["VAULT_TOKEN"])
TestTransit.manager = types.SimpleNamespace(client=client, root_token=client.token, stop=lambda: None)
TestTransit.setUpClass = lambda: None

result = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(TestTransit))
with open(sys.argv[1], "w") as file:
    differences = {"error": result.errors, "fail": result.failures, "skip": result.skipped}
    for outcome, tests in differences.items():
        for test, _ in tests:
            print(test.id().rsplit(".", 1)[-1], outcome, file=file)
    passed = result.testsRun - sum(map(len, differences.values()))
    print(passed, "of", result.testsRun, "passed", file=file)
