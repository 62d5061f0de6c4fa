package auditcmd

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestDescribe(t *testing.T) {
	const alice = "\tactor_name=alice"
	const ceremony = alice + "\tceremony=c1\tceremony_kind=key-use\tkey=k\tuse=sign\tasker=ci:2e2e\treason=v2"
	const title = "key-use ceremony c1 to sign with key k"
	for _, c := range []struct{ action, target, detail, want string }{
		{"client.add", "web", "user sign" + alice, "alice added client web"},
		{"ceremony.open", "c1", ceremony, "ci requested " + title + ` ("v2")`},
		{"ceremony.approve", "c1", "bob" + ceremony, "bob approved " + title},
		{"ceremony.deny", "c1", ceremony + "\tdenial_reason=no\tdenied_by=bob:3f", "bob denied " + title + ` ("no")`},
		{"ceremony.close", "c1", "success " + ceremony, "alice ended " + title + ": succeeded"},
		{"ceremony.close", "c1", "failed no device", `node a ended c1: FAILED ("no device")`},
		{"key.delete", "k", "after 7200000 ms" + alice, "alice scheduled the deletion of key k after 2 hours"},
		{"version.raise", "dev", alice + "\tcommand_version=12", "alice enabled newer features in cluster dev (command version 12)"},
		{"device.change", "a", "", "node a reported a different device"},
		{"device.change", "b", "", "node a reported a different device on node b"},
		{"key.future", "k", "text" + alice, `alice performed key.future k ("text")`},
		{"member.remove", "b\x1b[2J", "\")\n\u202e", `node a removed node b [2J ("\")\n\u202e")`},
	} {
		record := api.AuditRecord{Action: c.action, Target: c.target, Detail: c.detail}
		if got := Describe(record, "a", nil).String(); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}
