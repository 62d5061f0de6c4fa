package e2e

import (
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// A person at a terminal sees what an ID identifies. A script still receives the ID alone.
func TestIDsHaveALabelOnATerminal(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s := newSite(t)
	s.at("first").start("nodectl dev --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	user := s.at("second")
	user.run(". /tmp/tutorial/env")
	for _, step := range []struct{ commands, want string }{
		{"nodectl key rule set a --approvals 1 --wait", `(?m)^ceremony ID: [0-9a-f]{32}$`},
		{"nodectl key rule set b --approvals 1 --wait | cat", `(?m)^[0-9a-f]{32}$`},
		{"nodectl client add --name c --token --valid-for 1d --out c.token --prefix c --verbs list",
			`(?m)^fingerprint: [0-9a-f]{64}$`},
	} {
		if output := user.run(step.commands); !regexp.MustCompile(step.want).MatchString(output) {
			t.Errorf("%s prints no match of %s:\n%s", step.commands, step.want, output)
		}
	}
}
