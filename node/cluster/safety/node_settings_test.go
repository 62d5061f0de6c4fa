package safety_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestCompareSettings(t *testing.T) {
	type nodes = safety.SettingsByNode
	file, https := []string{"file"}, []string{"https"}
	hourly := &fsm.MemberSettings{BackupEverySeconds: 3600}
	for _, c := range []struct {
		previous, next nodes
		want           string // empty if nothing is reported
		bad            bool
	}{
		{nodes{"a": hourly, "b": {}}, nodes{"x": {}, "y": hourly, "z": {}}, "", false},
		{nodes{"a": hourly, "b": hourly}, nodes{"x": {BackupEverySeconds: 60}}, "", false},
		{nodes{"a": {BestEffortSinks: file, TransitPort: 1}}, nodes{"x": {RequiredSinks: file, TransitPort: 2}}, "", false},
		{nodes{"a": {AuditKeepSeconds: 86400}}, nodes{"x": {}}, "", false},
		{nodes{"a": hourly, "b": {}}, nodes{"x": {}, "y": {BackupEverySeconds: 7200}}, "backup-every (1 hour) at x, y", true},
		{nodes{"a": hourly}, nodes{"x": hourly, "y": {}}, "backup-every (1 hour) at y", true},
		{nodes{"a": {RequiredSinks: https}}, nodes{"x": {RequiredSinks: file, BestEffortSinks: https}}, "audit-required (https)", true},
		{nodes{"a": {BestEffortSinks: https}}, nodes{"x": {}}, "audit-best-effort (https)", true},
		{nodes{"a": {}}, nodes{"x": {AuditKeepSeconds: 86400}}, "audit-keep", true},
		{nodes{"a": {BackupKeep: 90}}, nodes{"x": {BackupKeep: 30}}, "backup-keep (90)", true},
		{nodes{"a": {APIPort: 1, HealthPort: 2, JWKS: true}}, nodes{"x": {}}, "api-listen (any port) at x; health-listen (any port) at x; jwks-hosts", true},
		{nodes{"a": nil}, nodes{"x": {RequiredSinks: file}}, "does not record the settings of a", false},
		{nodes{"a": {TransitPort: 1}, "b": {TransitPort: 2}}, nodes{"x": {}}, ": transit-listen (any port) at x: ", true},
		{nodes{"a": nil}, nodes{"x": {}}, "no required audit sink at x", true},
		{nodes{"a": hourly}, nodes{"x": nil}, "the settings of x are not known", true},
	} {
		got := safety.CompareSettings(c.previous, c.next)
		if c.want == "" && got == nil {
			continue
		}
		if c.want == "" || len(got) != 1 || got[0].Bad != c.bad || !strings.Contains(got[0].Text, c.want) {
			t.Errorf("got %+v, want %q with Bad %t", got, c.want, c.bad)
		}
	}
}
