package review

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

// Shorten returns a plan's review without repetitions. overview must be the result of [ExplainPlan], which contains
// the risks of all steps, so the returned steps omit them. The summary omits the routine lines of overview.
// A line without a label continues the preceding one.
func Shorten(steps []Step, overview []Line) (stepLines, summary []Line) {
	for i, step := range steps {
		stepLines = append(stepLines, Line{Label: fmt.Sprintf("step %d", i+1), Text: step.Text})
		for _, text := range step.Details {
			stepLines = append(stepLines, Line{Text: api.OneLine(text), Detail: true})
		}
	}

	afterNewMembers := 0
	for _, line := range overview {
		if line.Code == LineRoutine {
			continue
		}
		if line.newMember != "" {
			line.Text, afterNewMembers = line.newMember, len(summary)+1
		}
		if line.steps != "" {
			line.Text += " (" + line.steps + ")"
		}
		summary = append(summary, line)
	}
	if afterNewMembers > 0 {
		const advice = "compare each new key with the fingerprint shown on that machine"
		summary = slices.Insert(summary, afterNewMembers, Line{Text: advice, Detail: true, Warning: true})
	}
	return stepLines, summary
}

// describeNewMember describes m with its key last, where the long fingerprint wastes no line.
func describeNewMember(m plandoc.Member) string {
	text := m.Name + " at " + m.Address
	if device := strings.TrimSpace(m.DeviceKind + " " + m.DeviceSerial); device != "" {
		text += ", device " + device
	}
	return api.OneLine(text + ", key " + m.Fingerprint)
}
