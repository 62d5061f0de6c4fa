package device

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file probes the device in the background, and determines from the result whether keys can be used.

const (
	// probeInterval is the longest pause between two rounds of probeLoop. A round starts sooner after,
	// for example, a change to the cluster, its sharings or its members, or a call of RequestProbe.
	probeInterval = time.Minute

	// probeRetryDelay is the delay after a probe to which the device did not respond. It doubles
	// with each further failure, up to probeInterval.
	probeRetryDelay = time.Second

	// firstProbeTimeout limits how long a request waits for the first probe. It is short because
	// clients give up on a node that does not respond.
	firstProbeTimeout = 5 * time.Second

	// unknownCount stands for an unknown number in [hsm.PINTries] and [hsm.Info].
	unknownCount = -1
)

// Health is the result of a probe of the device. It must not be modified once it is published.
type Health struct {
	Info     hsm.Info       // if the device did not respond, what was last known about it
	DKEK     hsm.DKEKStatus // zero if it could not be read
	Tries    hsm.PINTries   // remaining PIN tries; a count is -1 if it is unknown
	ProbedAt time.Time

	// Err is the reason why the device cannot be used, or nil. It does not cover a DKEK that
	// differs from the cluster's; [Device.CheckUsable] does.
	Err error

	// Weakness is a text for operators on why the device protects keys less well than it could, or is
	// empty. For some devices it is fixed. For others it can change, and the driver determines it by
	// inspecting the device. Only those have a non-nil [hsm.Token.Inspect].
	Weakness string
}

var (
	// ErrForeignDKEK indicates that the device holds a DKEK that is not this cluster's.
	ErrForeignDKEK = errors.New(
		"node: the device holds a DKEK that is not this cluster's: connect the correct device, or wipe this one")

	// ErrDeviceBlank indicates that the device does not hold a complete DKEK.
	ErrDeviceBlank = errors.New("node: the device holds no DKEK: " + hints.For(cause.NotProvisioned))
)

// Start starts probing the device in the background. The node must be a member of a cluster,
// because the replicated state determines what the device should hold.
func (d *Device) Start(m *local.Membership) {
	changed := m.State.Watch(fsm.TableCluster, fsm.TableSharings, fsm.TableMembers)
	d.node.Go(func(ctx context.Context) { d.probeLoop(ctx, m, changed) })
}

// probeLoop probes the device, scans its slots if necessary and reports changes to the cluster. It
// repeats this until ctx is done. A scan lists the device's objects to fill the [SlotTable]. changed
// signals a relevant change of the replicated state.
func (d *Device) probeLoop(ctx context.Context, m *local.Membership, changed <-chan struct{}) {
	timer := time.NewTimer(probeInterval)
	defer timer.Stop()
	backoff := probeRetryDelay
	for {
		delay := probeInterval
		if _, err := d.Probe(ctx); err != nil {
			delay = backoff
			backoff = min(2*backoff, probeInterval)
		} else {
			backoff = probeRetryDelay
			// The scan of an unusable device is expected to fail, and needs no warning.
			if err := d.slots.ScanIfNeeded(ctx); err != nil && ctx.Err() == nil && d.CheckUsable() == nil {
				d.node.Logger().Warn("device: cannot list the keys in the device, will retry", "reason", err)
			}
		}

		// A failed report is retried as soon as the Raft leader changes. The channel is obtained
		// first, so that a change during the report is not missed.
		retryReport := m.Log.LeaderChanged()
		if err := d.ReportIfChanged(ctx); err == nil {
			retryReport = nil // disables its case in the select below
		} else if ctx.Err() == nil {
			d.node.Logger().Info("device: cannot report the device's state to the cluster, will retry", "reason", err)
		}

		timer.Reset(delay)
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case <-changed:
		case <-retryReport:
		case <-d.probeRequests:
		case <-d.token.Pulled: // the device was unplugged
			d.recordUnplug()
		}
	}
}

// RequestProbe signals the background goroutine to probe the device soon, for example after an
// unexpected failure. It does not block.
func (d *Device) RequestProbe() {
	select {
	case d.probeRequests <- struct{}{}:
	default:
	}
}

// Probe queries the device's state, logging in if necessary, and caches the result for
// [Device.Health].
//
// If the device does not respond to the first query (Info), Probe returns both a Health and the
// error. If it responds but cannot be used, the error is nil and [Health.Err] holds the reason. If
// the probe is interrupted by ctx, the Health is nil and nothing is cached.
func (d *Device) Probe(ctx context.Context) (*Health, error) {
	if err := d.probeLock.Acquire(ctx); err != nil {
		return nil, err
	}
	defer d.probeLock.Release()

	health := &Health{
		ProbedAt: d.node.Now(),
		Tries:    hsm.PINTries{User: unknownCount, SO: unknownCount, UserMax: unknownCount, SOMax: unknownCount},
	}
	info, err := d.token.Info(ctx)
	if err != nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		health.Info = d.lastKnownInfo()
		health.Err = markDeviceError(err)
		health.Weakness = d.token.Weakness
		if d.token.Inspect != nil { // the weakness can change, and cannot be inspected now
			health.Weakness = hsm.WeaknessUnknown + "the device does not answer"
		}
		if responded := d.responded.Swap(false); responded {
			d.recordUnplug()
		}
		d.recordHealth(health)
		return health, err
	}
	health.Info = info
	d.responded.Store(true)
	if info.Serial != d.Serial() {
		d.recordUnplug()
	}

	// Some devices reveal their real state only after a login. If the login or the second query fails,
	// the probe continues with the first response.
	if info.StateHidden {
		if err := d.Login(ctx); err == nil {
			if revealed, err := d.token.Info(ctx); err == nil {
				health.Info = revealed
			}
		}
	}
	health.DKEK, health.Err = d.probeDKEK(ctx, health.Info.State)

	// Reading the PIN counters does not consume a try.
	if tries, err := d.token.Tries(ctx); err == nil {
		health.Tries = tries
	}
	health.Weakness = d.token.CurrentWeakness(ctx)
	if health.Info.State != hsm.Blank && d.hasDefaultSOPIN(ctx) { // a blank device has no SO-PIN yet
		health.Weakness = strings.TrimSuffix(defaultSOPINWeakness+"; "+health.Weakness, "; ")
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	d.recordHealth(health)
	return health, nil
}

// probeDKEK returns the DKEK status of the device, which is in the given state. The error is nil only if
// the device can wrap keys and has a complete DKEK.
func (d *Device) probeDKEK(ctx context.Context, state hsm.State) (hsm.DKEKStatus, error) {
	switch {
	case !d.token.Capabilities().Wraps(): // keys could not leave the device, and would have no backup
		return hsm.DKEKStatus{}, hsm.ErrWrapsNothing
	case state == hsm.NoBackup: // initialised without a DKEK
		return hsm.DKEKStatus{}, hsm.ErrNoBackup
	case state != hsm.Ready && state != hsm.SharesMissing:
		return hsm.DKEKStatus{}, ErrDeviceBlank
	}
	status, err := d.DKEKStatus(ctx)
	if err != nil {
		return status, err
	}
	if state == hsm.SharesMissing || status.Missing > 0 {
		return status, ErrDeviceBlank
	}
	return status, nil
}

// lastKnownInfo returns what is known about a device that does not respond. Normally that is its last
// response. If the device has not responded since the node started, it is the identity that the
// replicated state records for the device, and the State field is empty.
func (d *Device) lastKnownInfo() hsm.Info {
	if last := d.health.Load(); last != nil && last.Info.State != "" {
		info := last.Info
		info.LoggedIn = false
		return info
	}
	info := hsm.Info{FreeSlots: unknownCount, FreeBytes: unknownCount}
	if d.node.StateMayBeIncomplete() {
		return info // a stale state may name a device that has since been replaced
	}
	if self, ok := d.node.View().Member(d.node.ID()); ok && self.Device != nil {
		info.Kind, info.Serial, info.Label = self.Device.Kind, self.Device.Serial, self.Device.Label
	}
	return info
}

// recordHealth publishes the result of a probe, and logs when the device fails or recovers. It
// invalidates the slot table if h.Err is set, or the device's serial number or DKEK has changed.
func (d *Device) recordHealth(h *Health) {
	d.hardware.Store(!devicekind.Named(h.Info.Kind).Software)
	last := d.health.Swap(h)
	if h.shouldLogError(last) {
		d.node.Logger().Error("device: cannot be used; "+hints.For(cause.NodeDeviceFailed, d.node.Name()),
			"device", h.Info.Serial, "reason", RedactPINPath(h.Err))
	}
	if h.Err == nil && last != nil && last.Err != nil {
		d.node.Logger().Info("device: can be used now", "device", h.Info.Serial)
	}
	changed := last != nil && (last.Info.Serial != h.Info.Serial || last.DKEK.KCV != h.DKEK.KCV)
	if h.Err != nil || changed {
		d.slots.Invalidate()
	}
}

// shouldLogError reports whether h.Err is a new problem that deserves a log entry. last is the
// result of the previous probe, or nil if there was none.
func (h *Health) shouldLogError(last *Health) bool {
	switch {
	case h.Err == nil:
		return false
	case IsPINError(h.Err):
		// A PIN error is logged even if it follows another error, because a wrong PIN shows only
		// once a missing device is plugged in.
		return last == nil || !IsPINError(last.Err)
	case last == nil:
		return !errors.Is(h.Err, ErrDeviceBlank) // it is normal to start with a blank device
	}
	return last.Err == nil
}

// CheckUsable is like [Device.CheckUsableIn] for the node's current view of the replicated state.
func (d *Device) CheckUsable() error { return d.CheckUsableIn(d.node.View()) }

// CheckUsableIn returns an error if keys cannot be used in the device. The device is usable if it
// was working at the last probe and holds the current DKEK of view or, during a rekey, the former
// DKEK. CheckUsableIn does not contact the device.
func (d *Device) CheckUsableIn(view *fsm.View) error {
	current, ok := view.ProvenSharing()
	if !ok {
		return d.node.ExplainNoDKEK() // the cluster has no DKEK yet, or this node does not know of it
	}
	h := d.health.Load()
	switch {
	case h == nil:
		return hsm.ErrGone // not probed yet
	case errors.Is(h.Err, ErrDeviceBlank):
		// During a rekey, the device may be blank because it is about to receive the new DKEK.
		return cmp.Or(d.RekeyProvisionErr(view), h.Err)
	case h.Err != nil:
		return h.Err
	case dkek.KCV(h.DKEK.KCV) != current.KCV && !view.IsFormer(dkek.KCV(h.DKEK.KCV)):
		return ErrForeignDKEK
	}
	return nil
}

// IsStartupDone reports whether the device has been probed and, if it is usable, its slots have
// been scanned.
func (d *Device) IsStartupDone() bool {
	if d.health.Load() == nil {
		return false
	}
	return d.slots.isValid() || d.CheckUsable() != nil
}

// AwaitFirstProbe waits up to firstProbeTimeout for the first probe to complete, and reports
// whether it has.
func (d *Device) AwaitFirstProbe(ctx context.Context) bool {
	start := time.Now()
	for d.Health() == nil {
		if time.Since(start) >= firstProbeTimeout {
			return false
		}
		if !wait.Sleep(ctx, local.ProposeRetryDelay) {
			return false // ctx is done
		}
	}
	return true
}

// Serial returns the device's serial number as of the last probe, or "" if it is unknown.
func (d *Device) Serial() string {
	if h := d.health.Load(); h != nil {
		return h.Info.Serial
	}
	return ""
}
