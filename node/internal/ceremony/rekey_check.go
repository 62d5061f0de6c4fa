package ceremony

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// MethodRekeyCheck asks a member what would keep its device from getting a new DKEK.
const MethodRekeyCheck = "rekey.check"

type rekeyCheckRequest struct {
	// RunTrial asks for the test of a rewrap in the scratch token, instead of the check of the node's own device.
	RunTrial bool `cbor:"1,keyasint,omitempty"`
}

type rekeyCheckResponse struct {
	Obstacle    string `cbor:"1,keyasint,omitempty"`
	ScratchKind string `cbor:"2,keyasint,omitempty"` // the kind of its scratch device
	// UntestedTypes are the types in use that the scratch device lacks. They are sent from untestedTypesSince on.
	UntestedTypes []hsm.KeyType `cbor:"3,keyasint,omitempty"`
}

// RekeyCheck is node.RekeyCheck.
type RekeyCheck struct {
	Obstacles       []string
	Writer, Checker dkek.NodeID
	Outages         []string
	MissingShares   []string
	Warnings        []string
}

// addOutageObstacles makes obstacles of the outages that the refills would cause, unless they are accepted.
func (check *RekeyCheck) addOutageObstacles(facts safety.Facts, accepted bool) {
	if accepted && facts.OutageAcceptable() {
		return
	}
	outages := facts.Refills().Outages
	if check.Obstacles = append(check.Obstacles, outages...); facts.OutageAcceptable() {
		check.Outages = outages
	}
}

// CheckRekey is Node.CheckRekey.
func (c *Manager) CheckRekey(ctx context.Context, writer, checker dkek.NodeID) (check RekeyCheck, err error) {
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return check, err
	}
	err = c.retryIfSuperseded(ctx, view, func(view *fsm.View) bool {
		check = c.checkNextRekeyStep(ctx, view, writer, checker)
		return len(check.Obstacles) == 0
	})
	return check, cmp.Or(err, ctx.Err())
}

// checkNextRekeyStep checks the step of a rekey that is next in a view.
func (c *Manager) checkNextRekeyStep(ctx context.Context, view *fsm.View, writer, checker dkek.NodeID) (check RekeyCheck) {
	c.survey.Refresh(ctx, view)
	_, begun := view.FormerSharing()
	switch cluster, ok := view.Cluster(); {
	case ok && cluster.Version < fsm.RekeySince:
		check.Obstacles = []string{fmt.Sprintf("the cluster is at command version %d, and a rekey takes %d: upgrade every member; "+
			"nodectl cluster status says which read more", cluster.Version, fsm.RekeySince)}
		return check
	case !begun, view.MayDropFormer() && view.RekeyCounts().FormerBlobs == 0: // only the retire is left of that one
		if check = c.checkRekeyStart(ctx, view, false); begun {
			return check
		}
	case !view.RewrapDue():
		return c.checkRekeyReprovision(ctx, view)
	default: // what is wrong with step 3 must not delay the rewrap
		facts := c.survey.WithKeyNames(view)
		check.Warnings = append(facts.Stops(), facts.Refills().Outages...)
		if refused := c.checkRewrapShares(ctx, view); refused != nil {
			check.Obstacles = []string{refused.Message}
		}
	}
	hosts, refused := c.selectRewrapHosts(view, writer, checker)
	if refused != nil {
		check.Obstacles = append(check.Obstacles, refused.Message)
	}
	hosts = append(hosts, dkek.NodeID{}, dkek.NodeID{})
	check.Writer, check.Checker = hosts[0], hosts[1]
	return check
}

// checkRekeyReprovision returns what keeps the devices with the former DKEK from getting the new one, and the leader from dropping the former blobs.
func (c *Manager) checkRekeyReprovision(ctx context.Context, view *fsm.View) (check RekeyCheck) {
	proven, _ := view.ProvenSharing()
	if refused := c.checkSharesAvailable(ctx, proven); refused != nil {
		return RekeyCheck{Obstacles: []string{refused.Message}}
	}
	facts := c.survey.WithKeyNames(view)
	refills := facts.Refills()
	check.Obstacles = slices.Concat(refills.Unavailable, refills.Failures)
	check.addOutageObstacles(facts, false)
	if facts.EscrowDue() && !view.MayDropFormer() {
		check.Warnings = []string{safety.EscrowStop}
	}
	check.Warnings = slices.Concat(check.Warnings, refills.Failing(), refills.Lost)
	for _, d := range slices.Concat(refills.Software, refills.Hardware) {
		m, _ := view.Member(d.Node)
		asking, cancel := context.WithTimeout(ctx, PeerCallTimeout)
		if found := c.queryRekeyCheck(asking, m, rekeyCheckRequest{}).Obstacle; found != "" && !slices.Contains(check.Obstacles, found) {
			check.Obstacles = append(check.Obstacles, m.Name+": "+found)
		}
		cancel()
	}
	return check
}

// checkRekeyStart is the check of a rekey that would begin now. accepted says whether it accepts an outage.
func (c *Manager) checkRekeyStart(ctx context.Context, view *fsm.View, accepted bool) RekeyCheck {
	var check RekeyCheck
	check.Obstacles, check.MissingShares, check.Warnings = c.findRekeyObstacles(ctx, view)
	if _, begun := view.FormerSharing(); !begun {
		facts := c.survey.WithKeyNames(view).Dealt()
		check.addOutageObstacles(facts, accepted)
		check.Warnings = append(check.Warnings, facts.Stops()...)
	} else if facts := c.survey.Facts(view); facts.Lost() != "" { // the retire that is due would fail
		check.Obstacles = []string{facts.Lost() + ": " + facts.Advice()}
	}
	return check
}

// findRekeyObstacles returns all that would keep a rekey from reaching its end, since its first step cannot be taken back.
// shares repeats the obstacles about missing shares. The warnings say what could not be tried.
func (c *Manager) findRekeyObstacles(ctx context.Context, view *fsm.View) (obstacles, shares, warnings []string) {
	for _, refused := range view.RekeyObstacles() {
		obstacles = append(obstacles, refused.Message)
	}
	proven, ok := view.ProvenSharing()
	if !ok || proven.Plan.Former.RetainsShares() {
		return obstacles, nil, nil
	}
	able, remedy := c.queryAvailableHolders(ctx, proven), "bring it back, or reshare without it"
	if len(able) < proven.Plan.Threshold {
		remedy = c.shareShortageAdvice(ctx)
	}
	for _, name := range c.holderNamesExcept(view, proven, able) {
		shares = append(shares, fmt.Sprintf("holder %s does not answer with a readable share: %s", name, remedy))
	}
	obstacles = append(obstacles, shares...)
	scratch, hardware := map[string][]*fsm.Member{}, map[string]bool{}
	for _, a := range local.QueryMembers(ctx, c.node, view, PeerCallTimeout, func(ctx context.Context, m *fsm.Member) rekeyCheckResponse {
		return c.queryRekeyCheck(ctx, m, rekeyCheckRequest{})
	}) {
		if a.Result.Obstacle != "" {
			obstacles = append(obstacles, a.Member.Name+": "+a.Result.Obstacle)
		}
		scratch[a.Result.ScratchKind] = append(scratch[a.Result.ScratchKind], a.Member)
	}
	if reported, err := c.node.LatestView(ctx); err == nil { // each member has reported its device before its answer
		view = reported
	}
	for m := range view.Members() {
		if d := m.Device; d != nil && !devicekind.Named(d.Kind).Software {
			hardware[d.Kind] = true
		}
	}
	for _, kind := range slices.Sorted(maps.Keys(hardware)) {
		if len(scratch[kind]) == 0 {
			obstacles = append(obstacles,
				fmt.Sprintf("no member has a scratch device of the kind %s, in which a rewrap could be tried: configure one (scratch)", kind))
		} else if at := scratch[kind][0]; obstacles == nil { // it takes long, and wears the token
			failed, untried := c.requestRewrapTrial(ctx, at)
			obstacles, warnings = failed, append(warnings, untried...)
		}
	}
	return obstacles, shares, warnings
}

// queryRekeyCheck makes an obstacle of a missing answer, unless the member's device is software.
func (c *Manager) queryRekeyCheck(ctx context.Context, m *fsm.Member, q rekeyCheckRequest) (answer rekeyCheckResponse) {
	var err error
	if m.ID == c.node.ID() {
		answer, err = c.handleRekeyCheck(ctx, m, q)
	} else {
		err = c.node.CallMember(ctx, m.ID, MethodRekeyCheck, q, &answer)
	}
	if err != nil && (q.RunTrial || m.Device != nil && !devicekind.Named(m.Device.Kind).Software) {
		answer.Obstacle = "it does not answer about its device: " + api.Plain(err.Error())
	}
	answer.Obstacle = api.OneLine(text.Clip(answer.Obstacle, fsm.MaxReasonLen))
	return answer
}

func (c *Manager) handleRekeyCheck(ctx context.Context, from *fsm.Member,
	q rekeyCheckRequest) (answer rekeyCheckResponse, err error) {
	_ = c.device.ReportIfChanged(ctx) // just after a restore, the state may have a former device; a failed report is repeated
	if q.RunTrial {
		answer.UntestedTypes, err = c.scratch.runRewrapTrial(ctx, c.node.View())
		if cluster, ok := c.node.View().Cluster(); from.ID != c.node.ID() && (!ok || cluster.Version < untestedTypesSince) {
			answer.UntestedTypes = nil
		}
	} else if err = c.device.CheckCanReprovision(ctx); c.scratch.openToken != nil {
		info, err := c.scratch.identifyDevice(ctx) // without a kind, the caller says that none can be used
		answer.ScratchKind = info.Kind
		if kind := c.scratch.lastKind.Load(); kind != nil && errors.Is(err, errScratchBusy) {
			answer.ScratchKind = *kind
		}
	}
	var failed *approval.AbortError
	var unfit *device.UnusablePINError
	switch {
	case errors.As(err, &failed):
		answer.Obstacle = failed.Detail
	case errors.As(err, &unfit):
		answer.Obstacle = fmt.Sprintf("its device could not be initialised: %v: %s", unfit, unfit.Hint())
	case err != nil:
		answer.Obstacle = api.Plain(device.RedactPINPath(err).Error())
	}
	return answer, ctx.Err()
}
