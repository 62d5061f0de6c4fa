package clustercmd

import (
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// findCeremonies reports open ceremonies that need more approvals.
func (e *examination) findCeremonies() {
	if e.bestStatus == nil {
		return
	}
	for _, c := range e.bestStatus.Ceremonies {
		if e.bestStatus.Drills != nil && c.ID == e.bestStatus.Drills.Waiting {
			continue // the nodes already warn about a waiting drill
		}
		if c.State == api.CeremonyOpen && len(c.Approvals) < c.Needed {
			e.report(devicecmd.VerdictWarning, noNode, "ceremony",
				fmt.Sprintf("%s %s has %d of %s, and expires at %s",
					c.Kind, c.ID, len(c.Approvals),
					words.Count(c.Needed, "approval"), words.Time(c.ExpiresAt)),
				"nodectl approve "+c.ID+", or nodectl ceremony deny "+c.ID)
			reported := &e.causes[len(e.causes)-1]
			reported.awaitsApprovals = true
		}
	}
}

// AwaitsApprovals reports whether the finding is merely that a ceremony needs more approvals.
func (c Cause) AwaitsApprovals() bool { return c.awaitsApprovals }

// unlessProvisioning qualifies the advice to replace a device. If a provisioning ceremony is in progress, the result
// instructs the user to check that ceremony first: a second one for the same device would be refused, and the status
// does not identify the ceremony's device. Otherwise the result is replaceAdvice itself.
func (e *examination) unlessProvisioning(replaceAdvice string) string {
	for _, c := range e.bestStatus.Ceremonies {
		if c.Kind != fsm.CeremonyProvision.String() {
			continue
		}
		step := "is provisioning a device: nodectl ceremony show "
		if c.State == api.CeremonyOpen {
			step = "needs approval to provision a device: nodectl approve "
		}
		return "ceremony " + c.ID + " " + step + c.ID + "; only if it is for another device: " + replaceAdvice
	}
	return replaceAdvice
}
