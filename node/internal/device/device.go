// Package device keeps this node's device in step with the log: its login and PINs, its slots,
// and the keys in them. Other packages use the device through this one. Only package node also
// has the hsm.Token itself: to open it, to check whether the device was used before, to reseal
// it, and to close it.
package device

import (
	"cmp"
	"context"
	"errors"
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
	// probeInterval is the interval between two checks of the device. A change of the cluster, its
	// sharings or its members, a call of Suspect, and a device that was pulled, cause a check sooner.
	probeInterval = time.Minute
	// probeRetryDelay is the interval after a check that failed. It doubles with each further failure,
	// up to probeInterval.
	probeRetryDelay = time.Second
	// firstProbeTimeout is how long a request waits for the first check. Clients leave a node that is silent for longer.
	firstProbeTimeout = 5 * time.Second
)

// Device owns the node's device: its login, the content of its slots, and what the rest of the
// node may expect of it. All calls of the device go through it.
type Device struct {
	node         *local.Node
	reconciler   *Reconciler
	token        hsm.Token
	rawDevice    hsm.Device   // without the wrapper that counts: it tells which PINs it refuses
	hardware     atomic.Bool  // its signatures are verified before they leave
	generating   atomic.Int32 // keys that are being made in it
	queue        *balance.Queue
	creations    *CreationTracker
	slots        *SlotTable
	loginLock    wait.Lock // one login at a time
	rejectedPINs *RejectedPINs
	enteredPIN   atomic.Pointer[hsm.Secret] // the PIN that a person entered
	enteredSOPIN atomic.Pointer[hsm.Secret] // entered, for the next initialise
	// soPINRejection is the device's answer to the last SO-PIN, if that was wrong and nobody has entered
	// another one since.
	soPINRejection atomic.Pointer[hsm.PINError]
	health         atomic.Pointer[Health]
	probeLock      wait.Lock     // held by Look, and while the DKEK is erased or changed
	eraseCount     atomic.Uint64 // counts the attempts to erase the device
	dkekChangeMu   sync.RWMutex  // held for writing by ChangeDKEK, and for reading by a load
	probeRequests  chan struct{} // asks for a call of Look; buffered 1
	probeScheduled atomic.Bool   // a call of Look will follow a change of keys
	sealWeakness   func() string
	reportLock     wait.Lock // one report at a time
	metrics        Metrics
	samples        sampleWindow

	attestations     *AttestationStore
	partialInventory atomic.Pointer[api.CardInventory] // where the next TakeInventory goes on

	onlyCopiesList atomic.Pointer[onlyCopiesList] // set by reportOnlyCopies
}

// Health is what a look at the device found.
type Health struct {
	Info     hsm.Info
	DKEK     hsm.DKEKStatus
	Tries    hsm.PINTries // -1 where the device cannot tell
	ProbedAt time.Time
	Err      error // why it cannot be used, as far as the device itself knows

	Weakness string // see hsm.Token.CurrentWeakness
}

// Errors of the device, in addition to those of hsm.
var (
	// ErrForeignDKEK: the device holds another DKEK than this cluster's.
	ErrForeignDKEK = errors.New("node: the device holds another DKEK than this cluster's: wipe it, or use the device that belongs here")
	// ErrDeviceBlank: the device holds no DKEK yet.
	ErrDeviceBlank = errors.New("node: the device holds no DKEK: provision it (device replace)")
)

// New takes over the node's device. counts is told of every operation on keys. sealWeakness
// returns what is wrong with the way in which the node's seal secret is kept, for the other
// members.
func New(n *local.Node, token hsm.Token, counts Metrics, sealKept func() string) *Device {
	bare := token.Device
	d := &Device{
		node: n, token: token, rawDevice: bare, sealWeakness: sealKept, creations: newCreationTracker(), queue: balance.NewQueue(),
		loginLock: wait.NewLock(), probeLock: wait.NewLock(), probeRequests: make(chan struct{}, 1), reportLock: wait.NewLock(), metrics: counts,
	}
	d.token.Device = meteredDevice{bare, d.observeOperation}
	d.rejectedPINs = newRejectedPINs(n)
	d.attestations = newAttestationStore(d)
	d.slots = newSlotTable(d)
	d.reconciler = newReconciler(d)
	d.samples.newer = d.currentSample()
	d.samples.older = d.samples.newer
	return d
}

// Slots is the table of what the device holds.
func (d *Device) Slots() *SlotTable { return d.slots }

// Reconciler makes the device agree with the log.
func (d *Device) Reconciler() *Reconciler { return d.reconciler }

// Creations are the keys that this process makes in the device.
func (d *Device) Creations() *CreationTracker { return d.creations }

// Queue has the uses that wait for the device, if that is hardware.
func (d *Device) Queue() *balance.Queue { return d.queue }

// RejectedPINs is the record of PINs that must not be sent again, to this device or a scratch device.
func (d *Device) RejectedPINs() *RejectedPINs { return d.rejectedPINs }

// Info asks the device what it is, and for its state. It needs no login.
func (d *Device) Info(ctx context.Context) (hsm.Info, error) { return d.token.Info(ctx) }

// Capabilities says what the device can do.
func (d *Device) Capabilities() hsm.Capabilities { return d.token.Capabilities() }

// HasDerivedPINs reports whether the device's PINs are derived from the seal secret.
func (d *Device) HasDerivedPINs() bool { return d.token.PINDerived }

// Health returns what Look found last, or nil before its first call.
func (d *Device) Health() *Health { return d.health.Load() }

// IsHardware reports whether the device is not software, as Look found last.
func (d *Device) IsHardware() bool { return d.hardware.Load() }

// Start begins to watch the device. The node must be in a cluster, because committed state
// decides what the device should hold.
func (d *Device) Start(m *local.Membership) {
	changed := m.State.Watch(fsm.TableCluster, fsm.TableSharings, fsm.TableMembers)
	d.node.Go(func(ctx context.Context) { d.probeLoop(ctx, m, changed) })
}

func (d *Device) probeLoop(ctx context.Context, m *local.Membership, changed <-chan struct{}) {
	timer := time.NewTimer(probeInterval)
	defer timer.Stop()
	away := probeRetryDelay
	for {
		every := probeInterval
		if _, err := d.Probe(ctx); err != nil {
			every = away
			away = min(2*away, probeInterval)
		} else {
			away = probeRetryDelay
			if err := d.slots.ScanIfNeeded(ctx); err != nil && ctx.Err() == nil && d.CheckUsable() == nil {
				d.node.Logger().Warn("device: its keys are not listed yet", "reason", err)
			}
		}
		retry := m.Log.LeaderChanged()
		if err := d.ReportIfChanged(ctx); err == nil {
			retry = nil
		} else if ctx.Err() == nil {
			d.node.Logger().Info("device: its state is not reported yet", "reason", err)
		}
		timer.Reset(every)
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case <-changed:
		case <-retry:
		case <-d.probeRequests:
		case <-d.token.Pulled:
		}
	}
}

// RequestProbe asks for a check of the device soon, after a failure that was not expected.
func (d *Device) RequestProbe() {
	select {
	case d.probeRequests <- struct{}{}:
	default:
	}
}

// observeOperation counts an operation. A change of keys can change the device's weakness, so a check follows,
// one for all changes within a second.
func (d *Device) observeOperation(operation string, failed bool, took time.Duration) {
	d.metrics.ObserveOperation(operation, failed, took)
	changesKeys := operation == "generate" || operation == "unwrap" || operation == "delete"
	if d.token.Inspect != nil && changesKeys && !d.probeScheduled.Swap(true) {
		time.AfterFunc(time.Second, func() {
			d.probeScheduled.Store(false)
			d.RequestProbe()
		})
	}
}

// withLogin does one device operation. If the device says that nobody is logged in, withLogin
// logs in and repeats the operation once.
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

// unclassifiedError is an error of a device that does not say whether something was done.
type unclassifiedError struct{ error }

func (e *unclassifiedError) Unwrap() error { return e.error }

// markDeviceError marks an error of a device, so that IsDeviceError can tell it from the node's own.
func markDeviceError(err error) error {
	var known *hsm.Error
	if err == nil || errors.As(err, &known) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return &unclassifiedError{err}
}

// IsDeviceError reports whether a device failed, and not the node.
func IsDeviceError(err error) bool {
	var known *hsm.Error
	var vague *unclassifiedError
	return errors.As(err, &known) || errors.As(err, &vague) || errors.Is(err, hsm.ErrGone)
}

// Probe asks the device for its state and remembers the answer.
func (d *Device) Probe(ctx context.Context) (*Health, error) {
	if err := d.probeLock.Take(ctx); err != nil {
		return nil, err
	}
	defer d.probeLock.Give()
	h := &Health{ProbedAt: d.node.Now(), Tries: hsm.PINTries{User: -1, SO: -1, UserMax: -1, SOMax: -1}}
	var err error
	if h.Info, err = d.token.Info(ctx); err != nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		h.Info = d.lastKnownInfo()
		h.Err = markDeviceError(err)
		if h.Weakness = d.token.Weakness; d.token.Inspect != nil {
			h.Weakness = hsm.WeaknessUnknown + "the device does not answer"
		}
		d.recordHealth(h)
		return h, err
	}
	if h.Info.StateHidden && d.Login(ctx) == nil {
		if info, err := d.token.Info(ctx); err == nil {
			h.Info = info
		}
	}
	switch state := h.Info.State; {
	case !d.token.Capabilities().Wraps():
		h.Err = hsm.ErrWrapsNothing
	case state == hsm.Ready || state == hsm.SharesMissing:
		h.DKEK, h.Err = withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(ctx) })
	case state == hsm.NoBackup:
		h.Err = hsm.ErrNoBackup
	}
	if h.Err == nil && (h.Info.State != hsm.Ready || h.DKEK.Missing > 0) {
		h.Err = ErrDeviceBlank
	}
	if tries, err := d.token.Tries(ctx); err == nil { // this costs no try
		h.Tries = tries
	}
	h.Weakness = d.token.CurrentWeakness(ctx)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	d.recordHealth(h)
	return h, nil
}

// lastKnownInfo returns what is known of a device that does not answer: what it said since the start, or
// else what the cluster knows. A state that is not up to date may have a former device.
func (d *Device) lastKnownInfo() hsm.Info {
	if last := d.health.Load(); last != nil && last.Info.State != "" {
		info := last.Info
		info.LoggedIn = false
		return info
	}
	info := hsm.Info{FreeSlots: -1, FreeBytes: -1}
	if d.node.StateMayBeIncomplete() {
		return info
	}
	if self, ok := d.node.View().Member(d.node.ID()); ok && self.Device != nil {
		info.Kind, info.Serial, info.Label = self.Device.Kind, self.Device.Serial, self.Device.Label
	}
	return info
}

func (d *Device) recordHealth(h *Health) {
	d.hardware.Store(!devicekind.Named(h.Info.Kind).Software)
	last := d.health.Swap(h)
	if h.shouldLogError(last) {
		d.node.Logger().Error("device: cannot be used", "device", h.Info.Serial, "reason", RedactPINPath(h.Err))
	}
	if h.Err == nil && last != nil && last.Err != nil {
		d.node.Logger().Info("device: can be used", "device", h.Info.Serial)
	}
	if h.Err != nil || last != nil && (last.Info.Serial != h.Info.Serial || last.DKEK.KCV != h.DKEK.KCV) {
		d.slots.Invalidate()
	}
}

// shouldLogError reports whether this trouble is logged. last is the previous look, nil at the start,
// when it is normal that a device has no DKEK. Trouble with the PIN is logged even after other
// trouble, because it shows only once the device is there.
func (h *Health) shouldLogError(last *Health) bool {
	switch {
	case h.Err == nil:
		return false
	case IsPINError(h.Err):
		return last == nil || !IsPINError(last.Err)
	case last == nil:
		return !errors.Is(h.Err, ErrDeviceBlank)
	}
	return last.Err == nil
}

// CheckUsable returns why keys cannot be used in the device, or nil. They can be used if the device is
// there and logged in, and has the proven DKEK.
func (d *Device) CheckUsable() error { return d.CheckUsableIn(d.node.View()) }

// CheckUsableIn returns nil if the device was working at its last probe and has the DKEK that is in force in view,
// or the former one. Otherwise it returns the reason.
func (d *Device) CheckUsableIn(view *fsm.View) error {
	proven, ok := view.ProvenSharing()
	if !ok {
		return d.node.ExplainNoDKEK()
	}
	h := d.health.Load()
	switch {
	case h == nil:
		return hsm.ErrGone // not looked at yet
	case errors.Is(h.Err, ErrDeviceBlank):
		return cmp.Or(d.RekeyProvisionErr(view), h.Err)
	case h.Err != nil:
		return h.Err
	case dkek.KCV(h.DKEK.KCV) != proven.KCV && !view.IsFormer(dkek.KCV(h.DKEK.KCV)):
		return ErrForeignDKEK
	}
	return nil
}

// IsStartupDone reports whether this node has looked at its device since the start, and listed
// its keys if it can be used.
func (d *Device) IsStartupDone() bool {
	if d.health.Load() == nil {
		return false
	}
	return d.slots.isValid() || d.CheckUsable() != nil
}

// AwaitFirstProbe waits a few seconds for the first check of the device, and reports whether that has ended.
func (d *Device) AwaitFirstProbe(ctx context.Context) bool {
	for start := time.Now(); d.Health() == nil; {
		if time.Since(start) >= firstProbeTimeout || !wait.Sleep(ctx, local.ProposeRetryDelay) {
			return false
		}
	}
	return true
}

// Serial returns the serial number of the device, as last seen.
func (d *Device) Serial() string {
	if h := d.health.Load(); h != nil {
		return h.Info.Serial
	}
	return ""
}
