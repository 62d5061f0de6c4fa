package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// forecastSOPINs says which SO-PINs the steps of a plan will lack. A set-up needs none of this: see checkPrepared.
func (op *Operator) forecastSOPINs(ctx context.Context, p *Plan, st api.Status) (lines []Line) {
	for _, m := range p.doc.Members {
		steps := p.stepsThatInitialise(st, m.ID)
		if len(steps) == 0 || devicekind.Named(m.DeviceKind).Software {
			continue
		}
		warn := func(format string, args ...any) {
			text := fmt.Sprintf(format, args...) + ": run nodectl device enter so-pin there"
			lines = append(lines, Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
		}
		keeps := p.beginsWithLostDKEK(st)
		switch op.describeJoining(ctx, m).SOState {
		case api.SOPINUnneeded:
			continue
		case api.SOPINEntered:
		case api.SOPINMissing:
			warn("%s lacks the SO-PIN for step %d", m.Name, steps[0])
		default:
			keeps = false
			warn("%s does not say whether it has the SO-PIN for step %d, and may lack it", m.Name, steps[0])
		}
		if len(steps) > 1 && !keeps {
			warn("step %d uses up an SO-PIN that was entered at %s, and step %d needs it again", steps[0], m.Name, steps[1])
		}
	}
	return lines
}

// stepsThatInitialise returns the numbers of the steps that have yet to initialise the device of a member.
func (p *Plan) stepsThatInitialise(st api.Status, member string) (numbers []int) {
	for _, at := range p.steps {
		due := false
		switch s := at.step.(type) {
		case *provisionStep:
			due = s.Node == member && deviceOf(st, member).KCV == ""
		case *refillStep:
			due = s.Node == member && (st.DKEK.KCV == s.Former || !isFilled(st, member))
		}
		if due {
			numbers = append(numbers, at.index+1)
		}
	}
	return numbers
}

// beginsWithLostDKEK reports whether the DKEK is or will be recorded as lost. A node that loads it keeps its SO-PIN.
func (p *Plan) beginsWithLostDKEK(st api.Status) bool {
	stolen := func(id string) bool { m, _ := p.member(id); return m.Stolen }
	return slices.ContainsFunc(st.Devices, func(d api.Device) bool { return d.KCV == p.doc.KCV && stolen(d.Node) }) ||
		slices.ContainsFunc(st.DKEK.FormerDevices, func(d api.FormerDevice) bool {
			return d.KCV == p.doc.KCV && (d.Lost != "" || stolen(d.Node))
		})
}
