#!/usr/bin/env python3
"""Receives audit records, and runs COMMAND NAME for each approver whom a ceremony waits for.

Usage: call-approvers.py PORT TOKEN-FILE COMMAND

Every node sends all changes, so a receiver on one node is enough while that node runs.

1. Write a script that takes the approver's name as its argument and the message on stdin. It must
   finish within 4 seconds:

     #!/bin/sh
     exec mail -s "A request is waiting for your approval" "$1@example.com"

2. Write a random secret to a file that only the node and the receiver can read, and start the
   receiver on the node's machine:

     python3 call-approvers.py 8099 /etc/keycustodian/approvers-token /usr/local/bin/call-approver

3. Add the receiver to the node's config.yaml, and restart the node:

     audit-best-effort:
       - http://127.0.0.1:8099/#token-source=file:/etc/keycustodian/approvers-token
"""
import hmac, json, subprocess, sys
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, HTTPServer

port, token_file, command = sys.argv[1:]
authorization = b"Bearer " + open(token_file, "rb").read().strip()
called = set()  # every node sends each record, and may send it again


def facts_of(record):
    facts = {}
    for field in record.get("detail", "").split("\t")[1:]:
        name, _, value = field.partition("=")
        facts.setdefault(name, []).append(json.loads(value) if value.startswith('"') else value)
    return facts


def time_of(text):
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def call(record):
    facts = facts_of(record)
    if facts.get("of_action", [record["action"]]) != ["ceremony.open"]:
        return
    expires = time_of(facts["expires"][0]) if "expires" in facts else time_of(record["at"]) + timedelta(days=1)
    if expires < datetime.now(timezone.utc):  # a new sink also gets the old records
        return
    message = f"nodectl approve {record['target']}\n"
    for name in "ceremony_kind", "asker", "key", "use", "expires", "reason":
        message += "".join(f"{name}: {value}\n" for value in facts.get(name, []))
    for approver in facts.get("can_approve", []):
        if (record["target"], approver) not in called:
            subprocess.run([command, approver.split(":")[0]], input=message.encode(), check=True, timeout=4)
            called.add((record["target"], approver))


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), authorization):
            return self.send_error(401)
        for line in self.rfile.read(int(self.headers["Content-Length"])).splitlines():
            call(json.loads(line))  # on failure, no response is sent, so the node resends the records
        self.send_response(204)
        self.end_headers()


server = HTTPServer(("127.0.0.1", int(port)), Receiver)
print("listening on", "%s:%d" % server.server_address, flush=True)
server.serve_forever()
