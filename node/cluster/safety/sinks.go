package safety

import (
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func hasRequiredSink(s *api.NodeSettings) bool { return s.RequiredSink }

// assessRequiredSinks computes the row of [Protections] for required audit sinks, the destinations that must accept a
// node's audit records. If the policy requires auditing, every member needs one. Otherwise the row is bad only if some
// members have one and others do not.
func assessRequiredSinks(st *api.Status) finding {
	f := assessUniformSetting(st, "required audit sink", "audit-required", hasRequiredSink)
	with, without, _ := partitionBySetting(st.Members, hasRequiredSink)
	if !st.RequireAudit {
		if len(with) == len(st.Members) {
			f.advice = "every member has a required audit sink, but a replaced node could run without one: " +
				hints.For(cause.AuditOptional)
		}
		return f
	}

	// A plan that lowers a margin is reported as making the row worse. Without the policy, this margin is at most 1,
	// so turning the policy off always lowers it.
	f.margins[marginEnabled] = 2
	if without != nil {
		f.count, f.names, f.margins[marginMissing] = len(without), without, -len(without)
		f.text = "key operations and changes are refused at " + list(without) + ", where no required audit sink is set"
		f.remedy = hints.For(cause.SinkMissing)
	}
	f.text = "the policy requires auditing, and " + f.text
	return f
}

// SetRequireAudit simulates turning required auditing on or off.
func (p *Projection) SetRequireAudit(on bool) { p.after.RequireAudit = on }
