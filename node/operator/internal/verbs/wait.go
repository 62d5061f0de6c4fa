package verbs

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// longPollSeconds is how long a node may delay its response while it waits for a ceremony to change.
const longPollSeconds = 20

// FollowTimeout limits how long a wait continues while no node responds, or while a successor (see [Verbs.Wait]) has
// yet to be opened.
const FollowTimeout = time.Minute

// Wait waits for a ceremony to end, and then for its successor, the reshare that may follow a provision. Finally it
// waits briefly for the cluster status to show the result.
func (v *Verbs) Wait(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	c, err := v.WaitFor(ctx, c, api.CeremonyDone)
	if err != nil {
		return c, err
	}
	if err := v.awaitSuccessor(ctx, c); err != nil {
		return c, err
	}
	v.awaitReports(ctx, c)
	return c, nil
}

// WaitFor polls a ceremony until it ends or reaches the given state, such as [api.CeremonyApproved]. It returns an
// error if the ceremony fails or leaves its new shares unproven, or if a node substitutes a different ceremony.
func (v *Verbs) WaitFor(ctx context.Context, c api.Ceremony, state string) (api.Ceremony, error) {
	defer v.ShowIdle()
	lastResponse := time.Now()
	for {
		if err := v.SupplyIfNeeded(ctx, &c); err != nil && !retry.IsTransient(err) {
			return c, err
		}
		if wire.HasEnded(c) || c.State == state {
			break
		}
		v.ShowProgress(ProgressText(c))
		query := api.CeremonyQuery{ID: c.ID, After: c.Revision, WaitSeconds: longPollSeconds}
		next, err := v.Client.CeremonyShow(v.WithPollTrace(ctx), query)
		if err != nil {
			if !retry.IsTransient(err) || time.Since(lastResponse) > FollowTimeout {
				return c, cause.CeremonyNotFollowed.Wrap(err, c.ID)
			}
			v.ShowProgress("waiting for a node to respond")
			if err := retry.Sleep(ctx, time.Second); err != nil {
				return c, err
			}
			continue
		}
		// Open is the ceremony request, which never changes. It is nil if the caller knows only the ceremony's ID.
		if next.ID != c.ID || (c.Open != nil && !bytes.Equal(next.Open, c.Open)) {
			return c, trust.ErrCeremonyMismatch
		}
		lastResponse, c = time.Now(), next
	}
	v.ShowProgress(c.Kind + ": " + describe.CeremonyState(c))
	if c.State == api.CeremonyFailed {
		hint := hints.For(cause.CeremonyOfInterest, c.ID)
		// Extend the hint if share files yielded the wrong DKEK.
		if r, err := fsm.ParseCeremonyRequest(c.Open); err == nil && len(r.Files) > 0 && causes.IsWrongKCV(c.Detail) {
			hint += "; " + hints.For(cause.FilesGaveWrongDKEK)
		}
		return c, hints.Wrap(hint, fmt.Errorf("ceremony %s ended: %s: %s", c.ID, c.Outcome, describe.CeremonyDetail(c)))
	}
	if c.Outcome == string(fsm.OutcomeUnproven) {
		return c, cause.NewSharesUnproven.New("the new DKEK shares are not yet verified in a device: %s", c.Detail)
	}
	return c, nil
}

// awaitSuccessor waits for the reshare that follows the provision c, if c specifies one. The share of the replaced
// node remains usable until that reshare completes.
func (v *Verbs) awaitSuccessor(ctx context.Context, c api.Ceremony) error {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || request.Successor == nil {
		return nil
	}
	defer v.ShowIdle()
	for since := time.Now(); c.Successor == ""; {
		v.ShowProgress("waiting for the reshare that invalidates the replaced node's share")
		if time.Since(since) > FollowTimeout {
			return cause.ReshareNotStarted.New(
				"the device is provisioned, but the reshare that invalidates the old share has not started")
		}
		if err := retry.Sleep(ctx, time.Second); err != nil {
			return err
		}
		if next, err := v.Client.CeremonyShow(v.WithPollTrace(ctx), api.CeremonyQuery{ID: c.ID}); err == nil {
			c.Successor = next.Successor
		} else if !retry.IsTransient(err) {
			return err
		}
	}
	_, err = v.WaitFor(ctx, api.Ceremony{ID: c.Successor, Kind: fsm.CeremonyReshare.String()}, api.CeremonyDone)
	return err
}

// ProgressText describes the progress of a ceremony, and what its nodes are waiting for.
func ProgressText(c api.Ceremony) string {
	text := stepProgressText(c)
	for _, w := range c.Waiting {
		text += fmt.Sprintf("; %s is waiting: %s", w.Node, w.Why)
	}
	return text
}

func stepProgressText(c api.Ceremony) string {
	switch {
	case c.State == api.CeremonyOpen:
		return fmt.Sprintf("%s: waiting for approvals, %d of %d", c.Kind, len(c.Approvals), c.Needed)
	case c.Progress == nil:
		return c.Kind + ": in progress"
	case c.Progress.Total > 0:
		return fmt.Sprintf("%s: %s, %d of %d", c.Kind, c.Progress.Step, c.Progress.Done, c.Progress.Total)
	}
	return c.Kind + ": " + c.Progress.Step
}

// reportTimeout is how long awaitReports waits for the nodes to report their devices and shares.
const reportTimeout = 5 * time.Second

// awaitReports waits until the cluster status shows the result of c. The nodes check and report their devices and
// shares shortly after a ceremony ends. Until then, the status would advise the operator to repeat what was just done.
// The wait is best effort: after a timeout or an error, it only prints which reports were missing.
func (v *Verbs) awaitReports(ctx context.Context, c api.Ceremony) {
	targets, kcv := provisionTargets(c)
	done := v.StartProgress("waiting for the nodes to report their status")
	var missing []string
	for began := time.Now(); ; {
		status, err := v.Client.ClusterStatus(ctx)
		if err != nil {
			break
		}
		missing = missingReports(status, targets, kcv)
		if len(missing) == 0 || time.Since(began) > reportTimeout {
			break
		}
		if err := retry.Sleep(ctx, 100*time.Millisecond); err != nil {
			break
		}
	}
	done()
	if len(missing) > 0 {
		v.Notef("no status has been reported yet for %s; %s", strings.Join(missing, ", "),
			hints.For(cause.StatusUnreported))
	}
}

// provisionTargets returns the IDs of the nodes whose devices c provisions, and the key check value (KCV) of the DKEK
// that they receive. kcv is empty if c creates the DKEK.
func provisionTargets(c api.Ceremony) (ids []string, kcv string) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || (request.Kind != fsm.CeremonyCreate && request.Kind != fsm.CeremonyProvision) {
		return nil, ""
	}
	recipients, err := trust.VerifiedRecipients(request)
	if err != nil {
		return nil, ""
	}
	for _, r := range recipients {
		ids = append(ids, r.Node.Node.String())
	}
	if request.Kind == fsm.CeremonyProvision {
		kcv = request.Source.KCV.String()
	}
	return ids, kcv
}

// missingReports lists what the reachable nodes have yet to report: their shares of the current sharing and, for the
// nodes in targets, a ready device with the DKEK that kcv identifies. An empty kcv means the current DKEK.
func missingReports(status api.Status, targets []string, kcv string) []string {
	if status.DKEK.State != "proven" {
		return nil // the responding node has not seen the sharing yet, or the sharing is already replaced
	}
	var missing []string
	for _, h := range status.DKEK.Holders {
		if h.Reachable && (h.Share == nil || h.Share.Epoch != status.DKEK.Epoch) {
			missing = append(missing, "the share of "+h.Name)
		}
	}
	for _, id := range targets {
		member := slices.IndexFunc(status.Members, func(m api.Member) bool { return m.ID == id && m.Reachable })
		device := slices.IndexFunc(status.Devices, func(d api.Device) bool { return d.Node == id })
		// Only a reachable member can report. Its device must be listed with the expected DKEK, and be ready.
		hasDKEK := device >= 0 && status.Devices[device].KCV == cmp.Or(kcv, status.DKEK.KCV)
		if member >= 0 && (!hasDKEK || !hasReportedReady(status, status.Members[member], status.Devices[device])) {
			missing = append(missing, "the device of "+status.Members[member].Name)
		}
	}
	return missing
}

// hasReportedReady reports whether m has published that its device d works and, if the cluster has any keys, how many
// the device should hold.
func hasReportedReady(status api.Status, m api.Member, d api.Device) bool {
	// d.Restored is the progress of loading keys into the device. It is nil until the node first reports it.
	counted := status.Keys.Versions == 0 || (d.Restored != nil && d.Restored.Total > 0)
	return m.State != api.StateUnready && counted
}
