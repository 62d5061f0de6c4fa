package safety

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

func hasRequiredSink(s *api.NodeSettings) bool { return s.RequiredSink }

// assessRequiredSinks checks the members' required audit sinks. Unless the policy requires auditing, the members can
// only be compared with each other.
func assessRequiredSinks(st *api.Status) finding {
	f := assessUniformSetting(st, "required audit sink", "audit-required", hasRequiredSink)
	with, without, _ := partitionBySetting(st.Members, hasRequiredSink)
	if !st.RequireAudit {
		if len(with) == len(st.Members) && st.CommandVersion >= fsm.RequireAuditSince {
			f.advice = "every member has a required audit sink, but a replaced or rebuilt node could run without one: " +
				"to prevent that, run nodectl operator policy --require-audit"
		}
		return f
	}

	f.margins[0] = 2 // above every value without the policy, so that turning it off makes the row worse
	if without != nil {
		f.count, f.names, f.margins[1] = len(without), without, -len(without)
		f.text = "key operations and changes are refused at " + list(without) + ", where no required audit sink is set"
		f.remedy = hints.AddSink
	}
	f.text = "the policy requires auditing, and " + f.text
	return f
}

// SetRequireAudit simulates turning required auditing on or off.
func (p *Projection) SetRequireAudit(on bool) { p.after.RequireAudit = on }
