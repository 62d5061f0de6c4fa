package engine

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// projectRebuild predicts the cluster that a rebuild will create, and compares it with the cluster in the caller's
// own copy of the backup. st is the status of the new cluster, and is empty unless the rebuild is resumed.
//
// The projection covers the protections, which state what failures a cluster can survive. The effects describe the
// other differences, such as changed node settings.
func (e *Engine) projectRebuild(
	ctx context.Context, p *ReviewedPlan, st api.Status,
) (*safety.Projection, []safety.Effect) {
	// Compare the settings of the backup's members with those that the new nodes report.
	oldSettings, newSettings := safety.SettingsByNode{}, safety.SettingsByNode{}
	for m := range p.Backup.Summary.State.Members() {
		oldSettings[m.Name] = m.ValidSettings()
	}
	states, hasTransitPort := map[string]api.SetupState{}, false
	for _, m := range p.Doc.Members {
		state := e.setupStateOrZero(ctx, m)
		states[m.ID], newSettings[m.Name] = state, (*fsm.MemberSettings)(state.MemberSettings)
		hasTransitPort = hasTransitPort || (state.Settings != nil && state.Settings.TransitPort)
	}
	effects := safety.CompareSettings(oldSettings, newSettings)

	// Compute how many operators can be lost without blocking approvals, and find the clients that need a Transit port.
	operatorSet := p.Steps[0].Operators
	canLose := api.CanLose{Operators: len(operatorSet.Operators) - operatorSet.Approvals}
	var transitClients []string
	for _, step := range p.Steps {
		switch c := step.Terms.(type) {
		case *plan.RuleChange:
			rule := describe.RuleFromWire(c.After)
			safety.LimitByRule(&canLose, rule, rule.Named(), operatorSet) // a key's rule may tolerate fewer losses
		case *plan.ClientChange:
			if c.Auth != api.AuthKey {
				transitClients = append(transitClients, c.Name)
			}
		}
	}
	if transitClients != nil && !hasTransitPort {
		text := "no node reports a Transit port for the clients with a token or login (" +
			wire.JoinTruncated(transitClients) + "): to set transit-listen, " + safety.ChangeSettingsAdvice
		effects = append(effects, safety.Effect{Text: text, Bad: true})
	}

	// Simulate the steps. The new cluster has the backup's DKEK, and inherits the records of the files and former
	// devices from which a DKEK can be used.
	st.DKEK.KCV = p.Backup.Status.DKEK.KCV
	st.DKEK.Files, st.DKEK.FormerDevices = p.inheritedAccess()
	after := plan.ProjectProtections(st, p.Steps, func(m plandoc.Member) api.SetupState { return states[m.ID] })
	after.CompareWithBackup(p.Backup.Status, p.Backup.Imported, canLose.Operators)
	return after, append(effects, after.WarningsLostInRebuild(p.Backup.Summary)...)
}
