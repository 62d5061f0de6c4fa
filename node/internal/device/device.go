package device

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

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

// A Device manages the node's HSM. It logs in when necessary, tracks what the slots hold, and
// determines whether keys can be used.
//
// The HSM can be unplugged, replaced or erased while the node runs. A background goroutine
// therefore probes it regularly: it queries the HSM's state, caches the result as a [Health], and
// reports changes to the cluster. Requests consult the cached result with [Device.CheckUsable].
type Device struct {
	node       *local.Node
	reconciler *Reconciler
	token      hsm.Token        // the HSM, wrapped in a meteredDevice, and the sources of its PINs
	rawDevice  hsm.Device       // the unwrapped HSM, for the optional interfaces that meteredDevice hides
	hardware   atomic.Bool      // see IsHardware
	generating atomic.Int32     // number of keys that the HSM is generating
	queue      *balance.Queue   // key operations that wait for a hardware device
	creations  *CreationTracker // keys that this process is creating in the HSM
	slots      *SlotTable       // what each slot holds

	loginLock    wait.Lock // serialises logins and changes of the PIN
	rejectedPINs *RejectedPINs
	enteredPIN   atomic.Pointer[hsm.Secret] // a PIN that was entered or set; overrides the PIN source
	enteredSOPIN atomic.Pointer[hsm.Secret] // an SO-PIN that was entered, until it is used

	// soPINRejection is the error with which the HSM rejected an SO-PIN. It is reset to nil when
	// another SO-PIN is entered or accepted.
	soPINRejection atomic.Pointer[hsm.PINError]
	// defaultSOPINEntered is set if the last SO-PIN that an operator entered was the factory's default.
	defaultSOPINEntered atomic.Bool
	// defaultSOPINStored is set if the configured file contains that default. checkStoredSOPIN reads the file once.
	defaultSOPINStored bool
	checkStoredSOPIN   sync.Once

	health         atomic.Pointer[Health] // result of the last probe; nil before the first
	probeLock      wait.Lock              // held by a probe, or to exclude one, as during a change of the DKEK
	eraseCount     atomic.Uint64          // number of attempts to erase the HSM
	dkekChangeMu   sync.RWMutex           // held by ChangeDKEK for writing, by unwrapVersion for reading
	probeRequests  chan struct{}          // wakes probeLoop; has a buffer of one
	probeScheduled atomic.Bool            // whether a timer is about to request a probe

	writes      WriteLimiter  // pauses the writes that keep failing
	writeCount  atomic.Uint64 // number of calls that may have written to the HSM
	responded   atomic.Bool   // whether the HSM responded to the last probe
	unplugCount atomic.Uint64 // number of times that unplugging the HSM has ended pauses

	sealWeakness func() string // describes what is unsafe about the storage of the seal secret; see New
	reportLock   wait.Lock     // serialises ReportIfChanged
	metrics      Metrics
	samples      sampleWindow // samples from which Utilisation computes how busy the HSM is

	attestations     *AttestationStore                 // a card's signed statements that it generated a key
	partialInventory atomic.Pointer[api.CardInventory] // what an interrupted TakeInventory had completed

	// onlyCopiesList names the objects that exist nowhere but in this HSM. It is set by
	// reportOnlyCopies.
	onlyCopiesList atomic.Pointer[onlyCopiesList]
}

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
	ErrDeviceBlank = errors.New("node: the device holds no DKEK: provision it with nodectl device replace")
)

// New returns a Device that manages token and records its operations in metrics.
//
// sealWeakness returns a description of what is unsafe about the storage of the seal secret, under which
// the node encrypts its shares, or "". The Device includes the description in its reports to the cluster.
func New(n *local.Node, token hsm.Token, metrics Metrics, sealWeakness func() string) *Device {
	raw := token.Device
	d := &Device{
		node:          n,
		token:         token,
		rawDevice:     raw,
		sealWeakness:  sealWeakness,
		creations:     newCreationTracker(),
		queue:         balance.NewQueue(),
		loginLock:     wait.NewLock(),
		probeLock:     wait.NewLock(),
		probeRequests: make(chan struct{}, 1),
		reportLock:    wait.NewLock(),
		metrics:       metrics,
	}
	d.token.Device = meteredDevice{raw, d.observeOperation}
	d.rejectedPINs = newRejectedPINs(n)
	d.attestations = newAttestationStore(d)
	d.slots = newSlotTable(d)
	d.reconciler = newReconciler(d)
	d.samples.newer = d.currentSample()
	d.samples.older = d.samples.newer
	return d
}

// Slots returns the table of the device's slots.
func (d *Device) Slots() *SlotTable { return d.slots }

// Reconciler returns the reconciler, which loads and deletes keys to match the replicated state.
func (d *Device) Reconciler() *Reconciler { return d.reconciler }

// Creations returns the tracker of the keys that this process is creating in the device.
func (d *Device) Creations() *CreationTracker { return d.creations }

// Queue returns the queue in which key operations wait for a hardware device.
func (d *Device) Queue() *balance.Queue { return d.queue }

// RejectedPINs returns the record of the PINs that must not be sent again, either to this device or
// to a scratch device.
func (d *Device) RejectedPINs() *RejectedPINs { return d.rejectedPINs }

// Info queries the device's identity and state. It does not require a login.
func (d *Device) Info(ctx context.Context) (hsm.Info, error) { return d.token.Info(ctx) }

// Capabilities returns the device's capabilities.
func (d *Device) Capabilities() hsm.Capabilities { return d.token.Capabilities() }

// HasDerivedPINs reports whether the device's PINs are derived from the seal secret.
func (d *Device) HasDerivedPINs() bool { return d.token.PINDerived }

// Health returns the result of the last probe, or nil if no probe has completed yet.
// [Device.Initialise] and [Device.ChangeDKEK] amend that result without a probe.
func (d *Device) Health() *Health { return d.health.Load() }

// IsHardware reports whether the last probe found something other than a software device. A device
// of unknown kind counts as hardware. The result is false before the first probe.
func (d *Device) IsHardware() bool { return d.hardware.Load() }

// IsOrWasHardware is like [Device.IsHardware], but before the first probe it uses the last reported device.
func (d *Device) IsOrWasHardware() bool {
	if d.health.Load() != nil {
		return d.IsHardware()
	}
	self, ok := d.node.View().Member(d.node.ID())
	return ok && self.Device != nil && !devicekind.Named(self.Device.Kind).Software
}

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

// observeOperation records a device operation in the metrics, and in d.writeCount if it writes.
//
// If the driver determines [Health.Weakness] by inspecting the device, adding or deleting a key can
// change the weakness. observeOperation then schedules a probe for one second later. The delay lets one
// probe cover many such operations.
func (d *Device) observeOperation(operation string, failed bool, elapsed time.Duration) {
	d.metrics.ObserveOperation(operation, failed, elapsed)
	changesKeys := operation == "generate" || operation == "unwrap" || operation == "delete"
	if changesKeys || operation == "initialise" {
		d.writeCount.Add(1)
	}
	if d.token.Inspect == nil || !changesKeys {
		return
	}
	alreadyScheduled := d.probeScheduled.Swap(true)
	if !alreadyScheduled {
		time.AfterFunc(time.Second, func() {
			d.probeScheduled.Store(false)
			d.RequestProbe()
		})
	}
}

// withLogin runs op on the device. A login can be lost at any time, so if op fails with
// [hsm.ErrNotLoggedIn], withLogin logs in and runs op once more. An error from op is passed through
// [markDeviceError].
func withLogin[T any](ctx context.Context, d *Device, op func(hsm.Device) (T, error)) (T, error) {
	result, err := op(d.token.Device)
	if err == nil || !errors.Is(err, hsm.ErrNotLoggedIn) {
		return result, markDeviceError(err)
	}
	if err := d.Login(ctx); err != nil {
		return result, err
	}
	result, err = op(d.token.Device)
	return result, markDeviceError(err)
}

// An unclassifiedError wraps an error from the device that is not an [hsm.Error]. An hsm.Error
// guarantees that the operation had no effect, whereas this error leaves the outcome unknown.
type unclassifiedError struct{ error }

func (e *unclassifiedError) Unwrap() error { return e.error }

// markDeviceError wraps an error from the device, if necessary, so that [IsDeviceError] recognises
// it. It returns nil and context errors unchanged.
func markDeviceError(err error) error {
	var hsmErr *hsm.Error
	if err == nil || errors.As(err, &hsmErr) || isContextError(err) {
		return err
	}
	return &unclassifiedError{err}
}

// IsDeviceError reports whether err is a failure of the device rather than of the node.
func IsDeviceError(err error) bool {
	var hsmErr *hsm.Error
	var unclassifiedErr *unclassifiedError
	return errors.As(err, &hsmErr) || errors.As(err, &unclassifiedErr) || errors.Is(err, hsm.ErrGone)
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
		d.node.Logger().Error("device: cannot be used; check it with nodectl device info",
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
