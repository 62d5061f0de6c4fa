package safety

import (
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// needsPersonToStart reports whether somebody must enter the member's seal secret after each start.
func needsPersonToStart(m api.Member) bool { return m.SealSource == "prompt" }

// startsUnattended reports whether the member is known to obtain its seal secret without a person.
func startsUnattended(m api.Member) bool { return m.SealSource != "" && !needsPersonToStart(m) }

// sealSourceEffects reports the new members that need a person after each start, unless all previous members are
// known to need one too. The effect is Bad if a previous member is known to start unattended.
func (p *Projection) sealSourceEffects() []Effect {
	previous := p.before.Members
	var names []string
	for _, m := range p.after.Members {
		isNew := !slices.ContainsFunc(previous, func(old api.Member) bool { return old.ID == m.ID })
		if isNew && needsPersonToStart(m) {
			names = append(names, m.Name)
		}
	}
	mayStartUnattended := func(m api.Member) bool { return !needsPersonToStart(m) }
	if len(names) == 0 || !slices.ContainsFunc(previous, mayStartUnattended) {
		return nil
	}
	text := list(names) + " will not start unattended, because a person must enter the seal secret " +
		"after each start: " + hints.For(cause.JoinerAttended)
	return []Effect{{Text: text, Bad: slices.ContainsFunc(previous, startsUnattended)}}
}
