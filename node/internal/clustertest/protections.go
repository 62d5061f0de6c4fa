package clustertest

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// WantProtection checks a row in the status of a member, and that it has a warning if and only if it is bad.
func WantProtection(
	c *nodetest.Cluster, m *nodetest.Member, name api.ProtectionName, state api.ProtectionState, count int,
) {
	c.T.Helper()
	st, warnings := StatusOn(c, m, api.TopicProtection)
	row := st.Protections[slices.IndexFunc(st.Protections, func(p api.Protection) bool { return p.Name == name })]
	if row.State != state || row.Count != count ||
		strings.Contains(warnings, row.Text) != (state == api.ProtectionBad) {
		c.T.Errorf("%s has %+v and warns %q, want %s with the count %d", m.Name, row, warnings, state, count)
	}
}
