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

type rekeyQuestion struct {
	// Trial asks for the test of a rewrap in the scratch token, instead of the check of the node's own device.
	Trial bool `cbor:"1,keyasint,omitempty"`
}

type rekeyAnswer struct {
	Obstacle string `cbor:"1,keyasint,omitempty"`
	Scratch  string `cbor:"2,keyasint,omitempty"` // the kind of its scratch device
	// Untried are the types in use that the scratch device lacks. They are sent from untriedSince on.
	Untried []hsm.KeyType `cbor:"3,keyasint,omitempty"`
}

// RekeyCheck is node.RekeyCheck.
type RekeyCheck struct {
	Obstacles       []string
	Writer, Checker dkek.NodeID
	Outages         []string
	MissingShares   []string
	Warnings        []string
}

// addOutages makes obstacles of the outages that the refills would cause, unless they are accepted.
func (check *RekeyCheck) addOutages(facts safety.Facts, accepted bool) {
	if accepted && facts.OutageAcceptable() {
		return
	}
	outages := facts.Refills().Outages
	if check.Obstacles = append(check.Obstacles, outages...); facts.OutageAcceptable() {
		check.Outages = outages
	}
}

// CheckRekey is Node.CheckRekey.
func (c *Ceremonies) CheckRekey(ctx context.Context, writer, checker dkek.NodeID) (check RekeyCheck, err error) {
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return check, err
	}
	err = c.checkShares(ctx, view, func(view *fsm.View) bool {
		check = c.checkRekey(ctx, view, writer, checker)
		return len(check.Obstacles) == 0
	})
	return check, cmp.Or(err, ctx.Err())
}

// checkRekey checks the step of a rekey that is next in a view.
func (c *Ceremonies) checkRekey(ctx context.Context, view *fsm.View, writer, checker dkek.NodeID) (check RekeyCheck) {
	c.survey.Refresh(ctx, view)
	_, begun := view.FormerSharing()
	switch cluster, ok := view.Cluster(); {
	case ok && cluster.Version < fsm.RekeySince:
		check.Obstacles = []string{fmt.Sprintf("the cluster is at command version %d, and a rekey takes %d: upgrade every member; "+
			"nodectl cluster status says which read more", cluster.Version, fsm.RekeySince)}
		return check
	case !begun, view.MayDropFormer() && view.RekeyCounts().FormerBlobs == 0: // only the retire is left of that one
		if check = c.checkDeal(ctx, view, false); begun {
			return check
		}
	case !view.RewrapDue():
		return c.checkRefills(ctx, view)
	default: // what is wrong with step 3 must not delay the rewrap
		facts := c.survey.WithKeyNames(view)
		check.Warnings = append(facts.Stops(), facts.Refills().Outages...)
		if refused := c.tooFewForRewrap(ctx, view); refused != nil {
			check.Obstacles = []string{refused.Message}
		}
	}
	hosts, refused := c.rewrapHosts(view, writer, checker)
	if refused != nil {
		check.Obstacles = append(check.Obstacles, refused.Message)
	}
	hosts = append(hosts, dkek.NodeID{}, dkek.NodeID{})
	check.Writer, check.Checker = hosts[0], hosts[1]
	return check
}

// checkRefills returns what keeps the devices with the former DKEK from getting the new one, and the leader from dropping the former blobs.
func (c *Ceremonies) checkRefills(ctx context.Context, view *fsm.View) (check RekeyCheck) {
	proven, _ := view.ProvenSharing()
	if refused := c.tooFewShares(ctx, proven); refused != nil {
		return RekeyCheck{Obstacles: []string{refused.Message}}
	}
	facts := c.survey.WithKeyNames(view)
	refills := facts.Refills()
	check.Obstacles = slices.Concat(refills.Unavailable, refills.Failures)
	check.addOutages(facts, false)
	if facts.EscrowDue() && !view.MayDropFormer() {
		check.Warnings = []string{safety.EscrowStop}
	}
	check.Warnings = slices.Concat(check.Warnings, refills.Failing(), refills.Lost)
	for _, d := range slices.Concat(refills.Software, refills.Hardware) {
		m, _ := view.Member(d.Node)
		asking, cancel := context.WithTimeout(ctx, StepTimeout)
		if found := c.askAboutRekey(asking, m, rekeyQuestion{}).Obstacle; found != "" && !slices.Contains(check.Obstacles, found) {
			check.Obstacles = append(check.Obstacles, m.Name+": "+found)
		}
		cancel()
	}
	return check
}

// checkDeal is the check of a rekey that would begin now. accepted says whether it accepts an outage.
func (c *Ceremonies) checkDeal(ctx context.Context, view *fsm.View, accepted bool) RekeyCheck {
	var check RekeyCheck
	check.Obstacles, check.MissingShares, check.Warnings = c.rekeyObstacles(ctx, view)
	if _, begun := view.FormerSharing(); !begun {
		facts := c.survey.WithKeyNames(view).Dealt()
		check.addOutages(facts, accepted)
		check.Warnings = append(check.Warnings, facts.Stops()...)
	} else if facts := c.survey.Facts(view); facts.Lost() != "" { // the retire that is due would fail
		check.Obstacles = []string{facts.Lost() + ": " + facts.Advice()}
	}
	return check
}

// rekeyObstacles returns all that would keep a rekey from reaching its end, since its first step cannot be taken back.
// shares repeats the obstacles about missing shares. The warnings say what could not be tried.
func (c *Ceremonies) rekeyObstacles(ctx context.Context, view *fsm.View) (obstacles, shares, warnings []string) {
	for _, refused := range view.RekeyObstacles() {
		obstacles = append(obstacles, refused.Message)
	}
	proven, ok := view.ProvenSharing()
	if !ok || proven.Plan.Former.RetainsShares() {
		return obstacles, nil, nil
	}
	able, remedy := c.healthy(ctx, proven), "bring it back, or reshare without it"
	if len(able) < proven.Plan.Threshold {
		remedy = c.advice(ctx)
	}
	for _, name := range c.without(view, proven, able) {
		shares = append(shares, fmt.Sprintf("holder %s does not answer with a readable share: %s", name, remedy))
	}
	obstacles = append(obstacles, shares...)
	scratch, hardware := map[string][]*fsm.Member{}, map[string]bool{}
	for _, a := range local.QueryMembers(ctx, c.node, view, StepTimeout, func(ctx context.Context, m *fsm.Member) rekeyAnswer {
		return c.askAboutRekey(ctx, m, rekeyQuestion{})
	}) {
		if a.Result.Obstacle != "" {
			obstacles = append(obstacles, a.Member.Name+": "+a.Result.Obstacle)
		}
		scratch[a.Result.Scratch] = append(scratch[a.Result.Scratch], a.Member)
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
			failed, untried := c.askForTrial(ctx, at)
			obstacles, warnings = failed, append(warnings, untried...)
		}
	}
	return obstacles, shares, warnings
}

// askAboutRekey makes an obstacle of a missing answer, unless the member's device is software.
func (c *Ceremonies) askAboutRekey(ctx context.Context, m *fsm.Member, q rekeyQuestion) (answer rekeyAnswer) {
	var err error
	if m.ID == c.node.ID() {
		answer, err = c.answerRekeyCheck(ctx, m, q)
	} else {
		err = c.node.CallMember(ctx, m.ID, MethodRekeyCheck, q, &answer)
	}
	if err != nil && (q.Trial || m.Device != nil && !devicekind.Named(m.Device.Kind).Software) {
		answer.Obstacle = "it does not answer about its device: " + api.Plain(err.Error())
	}
	answer.Obstacle = api.OneLine(text.Clip(answer.Obstacle, fsm.MaxReasonLen))
	return answer
}

func (c *Ceremonies) answerRekeyCheck(ctx context.Context, from *fsm.Member,
	q rekeyQuestion) (answer rekeyAnswer, err error) {
	_ = c.device.Report(ctx) // just after a restore, the state may have a former device; a failed report is repeated
	if q.Trial {
		answer.Untried, err = c.scratch.tryRewrap(ctx, c.node.View())
		if cluster, ok := c.node.View().Cluster(); from.ID != c.node.ID() && (!ok || cluster.Version < untriedSince) {
			answer.Untried = nil
		}
	} else if err = c.device.MayRefill(ctx); c.scratch.configured != nil {
		info, err := c.scratch.named(ctx) // without a kind, the caller says that none can be used
		answer.Scratch = info.Kind
		if kind := c.scratch.kind.Load(); kind != nil && errors.Is(err, errScratchBusy) {
			answer.Scratch = *kind
		}
	}
	var failed *approval.Failure
	var unfit *device.UnfitPIN
	switch {
	case errors.As(err, &failed):
		answer.Obstacle = failed.Detail
	case errors.As(err, &unfit):
		answer.Obstacle = fmt.Sprintf("its device could not be initialised: %v: %s", unfit, unfit.Hint())
	case err != nil:
		answer.Obstacle = api.Plain(device.WithoutPath(err).Error())
	}
	return answer, ctx.Err()
}
