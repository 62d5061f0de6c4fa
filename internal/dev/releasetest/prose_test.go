package releasetest

import "testing"

func TestOnlyProseMayDifferOnStderr(t *testing.T) {
	for _, c := range []struct {
		line, stderr string
		accepted     bool
	}{
		{`stderr '^nodectl: --after is between 0 and 30d$'`, "nodectl: --after must be between 0 and 30d", true},
		{`stderr '--after is between 0 and 30d'`, "the delay must be between 0 and 30d", false},
		{`stderr '--after is between 0 and 30d'`, "--after must be between 0 and 130d", false},
		{`stderr '^warning: it''s gone'`, "warning: the device is missing", true},
		{`stderr '^warning: it''s gone'`, "the device is missing", false},
		{`stderr 'key db names \d+ clients'`, "key db is restricted", true},
		{`stderr 'key db names \d+ clients'`, "the key is restricted", false},
		{`stderr 'a\.key is in the way'`, "b.key already exists", false},
		{`stderr 'no such key'`, "", false},
		{`stderr '"code": "exists"'`, `{"code": "busy"}`, false},
		{`stderr -count=1 'no such key'`, "not found", false},
		{`! stderr 'secret'`, "secret", false},
		{`stdout 'enabled'`, "other", false},
	} {
		log := "> ! exec nodectl key delete db\n[stderr]\n" + c.stderr + "\n[exit status 1]\n> " + c.line + "\n"
		if got := causedByRewording(c.line, log); got != c.accepted {
			t.Errorf("%s with %q: accepted is %v", c.line, c.stderr, got)
		}
	}
}

func TestAKeptScriptMayOnlyBeReworded(t *testing.T) {
	for _, c := range []struct {
		released, current string
		accepted          bool
	}{
		{`stderr '--self wants --subject'`, `stderr '--self requires --subject'`, true},
		{`! stderr 'goes on'`, `! stderr 'resuming'`, true},
		{`stderr '--self wants --subject'`, `stderr 'requires'`, false},
		{`stderr 'goes on'`, `! stderr 'resuming'`, false},
		{`stderr 'goes on'`, `stderr .`, false},
		{`stdout 'enabled'`, `stdout 'disabled'`, false},
		{`exit 1 nodectl key list`, `exit 2 nodectl key list`, false},
	} {
		if got := isRewordedLine(c.released, c.current, ""); got != c.accepted {
			t.Errorf("%s as %s: accepted is %v", c.released, c.current, got)
		}
	}
}
