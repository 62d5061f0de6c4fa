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
	// deviceEvery is the interval between two checks of the device. A change of the cluster, its
	// sharings or its members, a call of Suspect, and a device that was pulled, cause a check sooner.
	deviceEvery = time.Minute
	// deviceAway is the interval after a check that failed. It doubles with each further failure,
	// up to deviceEvery.
	deviceAway = time.Second
	// firstCheckTime is how long a request waits for the first check. Clients leave a node that is silent for longer.
	firstCheckTime = 5 * time.Second
)

// Device owns the node's device: its login, the content of its slots, and what the rest of the
// node may expect of it. All calls of the device go through it.
type Device struct {
	node       *local.Node
	reconciler *Reconciler
	token      hsm.Token
	bare       hsm.Device   // without the wrapper that counts: it tells which PINs it refuses
	hardware   atomic.Bool  // its signatures are verified before they leave
	generating atomic.Int32 // keys that are being made in it
	queue      *balance.Queue
	creations  *Creations
	slots      *Slots
	logins     wait.Lock // one login at a time
	rejected   *RejectedPINs
	entered    atomic.Pointer[hsm.Secret] // the PIN that a person entered
	soPIN      atomic.Pointer[hsm.Secret] // entered, for the next initialise
	// soRejected is the device's answer to the last SO-PIN, if that was wrong and nobody has entered
	// another one since.
	soRejected atomic.Pointer[hsm.PINError]
	health     atomic.Pointer[DeviceHealth]
	probing    wait.Lock     // held by Look, and while the DKEK is erased or changed
	erasures   atomic.Uint64 // counts the attempts to erase the device
	changing   sync.RWMutex  // held for writing by ChangeDKEK, and for reading by a load
	probeNow   chan struct{} // asks for a call of Look; buffered 1
	probeDue   atomic.Bool   // a call of Look will follow a change of keys
	sealKept   func() string
	reports    wait.Lock // one report at a time
	counts     Counts
	samples    samples

	attestations *Attestations
	unfinished   atomic.Pointer[api.CardInventory] // where the next TakeInventory goes on

	onlyCopiesList atomic.Pointer[onlyCopiesList] // set by reportOnlyCopies
}

// DeviceHealth is what a look at the device found.
type DeviceHealth struct {
	Info   hsm.Info
	DKEK   hsm.DKEKStatus
	Tries  hsm.PINTries // -1 where the device cannot tell
	Looked time.Time
	Err    error // why it cannot be used, as far as the device itself knows

	Weakness string // see hsm.Token.CurrentWeakness
}

// Errors of the device, in addition to those of hsm.
var (
	// ErrForeignDKEK: the device holds another DKEK than this cluster's.
	ErrForeignDKEK = errors.New("node: the device holds another DKEK than this cluster's: wipe it, or use the device that belongs here")
	// ErrDeviceBlank: the device holds no DKEK yet.
	ErrDeviceBlank = errors.New("node: the device holds no DKEK: provision it (device replace)")
)

// New takes over the node's device. counts is told of every operation on keys. sealKept
// returns what is wrong with the way in which the node's seal secret is kept, for the other
// members.
func New(n *local.Node, token hsm.Token, counts Counts, sealKept func() string) *Device {
	bare := token.Device
	d := &Device{
		node: n, token: token, bare: bare, sealKept: sealKept, creations: newCreations(), queue: balance.NewQueue(),
		logins: wait.NewLock(), probing: wait.NewLock(), probeNow: make(chan struct{}, 1), reports: wait.NewLock(), counts: counts,
	}
	d.token.Device = counted{bare, d.operated}
	d.rejected = newRejectedPINs(n)
	d.attestations = newAttestations(d)
	d.slots = newSlotTable(d)
	d.reconciler = newReconciler(d)
	d.samples.newer = d.sample()
	d.samples.older = d.samples.newer
	return d
}

// Slots is the table of what the device holds.
func (d *Device) Slots() *Slots { return d.slots }

// Reconciler makes the device agree with the log.
func (d *Device) Reconciler() *Reconciler { return d.reconciler }

// Creations are the keys that this process makes in the device.
func (d *Device) Creations() *Creations { return d.creations }

// Queue has the uses that wait for the device, if that is hardware.
func (d *Device) Queue() *balance.Queue { return d.queue }

// RejectedPINs is the record of PINs that must not be sent again, to this device or a scratch device.
func (d *Device) RejectedPINs() *RejectedPINs { return d.rejected }

// Info asks the device what it is, and for its state. It needs no login.
func (d *Device) Info(ctx context.Context) (hsm.Info, error) { return d.token.Info(ctx) }

// Capabilities says what the device can do.
func (d *Device) Capabilities() hsm.Capabilities { return d.token.Capabilities() }

// HasDerivedPINs reports whether the device's PINs are derived from the seal secret.
func (d *Device) HasDerivedPINs() bool { return d.token.PINDerived }

// Health returns what Look found last, or nil before its first call.
func (d *Device) Health() *DeviceHealth { return d.health.Load() }

// IsHardware reports whether the device is not software, as Look found last.
func (d *Device) IsHardware() bool { return d.hardware.Load() }

// Start begins to watch the device. The node must be in a cluster, because committed state
// decides what the device should hold.
func (d *Device) Start(m *local.Membership) {
	changed := m.State.Watch(fsm.TableCluster, fsm.TableSharings, fsm.TableMembers)
	d.node.Go(func(ctx context.Context) { d.watch(ctx, m, changed) })
}

func (d *Device) watch(ctx context.Context, m *local.Membership, changed <-chan struct{}) {
	timer := time.NewTimer(deviceEvery)
	defer timer.Stop()
	away := deviceAway
	for {
		every := deviceEvery
		if _, err := d.Look(ctx); err != nil {
			every = away
			away = min(2*away, deviceEvery)
		} else {
			away = deviceAway
			if err := d.slots.Open(ctx); err != nil && ctx.Err() == nil && d.Usable() == nil {
				d.node.Logger().Warn("device: its keys are not listed yet", "reason", err)
			}
		}
		retry := m.Log.LeaderChanged()
		if err := d.Report(ctx); err == nil {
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
		case <-d.probeNow:
		case <-d.token.Pulled:
		}
	}
}

// Suspect asks for a check of the device soon, after a failure that was not expected.
func (d *Device) Suspect() {
	select {
	case d.probeNow <- struct{}{}:
	default:
	}
}

// operated counts an operation. A change of keys can change the device's weakness, so a check follows,
// one for all changes within a second.
func (d *Device) operated(operation string, failed bool, took time.Duration) {
	d.counts.Operated(operation, failed, took)
	changesKeys := operation == "generate" || operation == "unwrap" || operation == "delete"
	if d.token.Inspect != nil && changesKeys && !d.probeDue.Swap(true) {
		time.AfterFunc(time.Second, func() {
			d.probeDue.Store(false)
			d.Suspect()
		})
	}
}

// withLogin does one device operation. If the device says that nobody is logged in, withLogin
// logs in and repeats the operation once.
func withLogin[T any](ctx context.Context, d *Device, op func(hsm.Device) (T, error)) (T, error) {
	result, err := op(d.token.Device)
	if err == nil || !errors.Is(err, hsm.ErrNotLoggedIn) {
		return result, ofDevice(err)
	}
	if err := d.Login(ctx); err != nil {
		return result, err
	}
	result, err = op(d.token.Device)
	return result, ofDevice(err)
}

// vagueError is an error of a device that does not say whether something was done.
type vagueError struct{ error }

func (e *vagueError) Unwrap() error { return e.error }

// ofDevice marks an error of a device, so that IsOfDevice can tell it from the node's own.
func ofDevice(err error) error {
	var known *hsm.Error
	if err == nil || errors.As(err, &known) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return &vagueError{err}
}

// IsOfDevice reports whether a device failed, and not the node.
func IsOfDevice(err error) bool {
	var known *hsm.Error
	var vague *vagueError
	return errors.As(err, &known) || errors.As(err, &vague) || errors.Is(err, hsm.ErrGone)
}

// Look asks the device for its state and remembers the answer.
func (d *Device) Look(ctx context.Context) (*DeviceHealth, error) {
	if err := d.probing.Take(ctx); err != nil {
		return nil, err
	}
	defer d.probing.Give()
	h := &DeviceHealth{Looked: d.node.Now(), Tries: hsm.PINTries{User: -1, SO: -1, UserMax: -1, SOMax: -1}}
	var err error
	if h.Info, err = d.token.Info(ctx); err != nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		h.Info = d.missing()
		h.Err = ofDevice(err)
		if h.Weakness = d.token.Weakness; d.token.Inspect != nil {
			h.Weakness = hsm.WeaknessUnknown + "the device does not answer"
		}
		d.remember(h)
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
	d.remember(h)
	return h, nil
}

// missing returns what is known of a device that does not answer: what it said since the start, or
// else what the cluster knows. A state that is not up to date may have a former device.
func (d *Device) missing() hsm.Info {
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

func (d *Device) remember(h *DeviceHealth) {
	d.hardware.Store(!devicekind.Named(h.Info.Kind).Software)
	last := d.health.Swap(h)
	if h.isNews(last) {
		d.node.Logger().Error("device: cannot be used", "device", h.Info.Serial, "reason", WithoutPath(h.Err))
	}
	if h.Err == nil && last != nil && last.Err != nil {
		d.node.Logger().Info("device: can be used", "device", h.Info.Serial)
	}
	if h.Err != nil || last != nil && (last.Info.Serial != h.Info.Serial || last.DKEK.KCV != h.DKEK.KCV) {
		d.slots.Close()
	}
}

// isNews reports whether this trouble is logged. last is the previous look, nil at the start,
// when it is normal that a device has no DKEK. Trouble with the PIN is logged even after other
// trouble, because it shows only once the device is there.
func (h *DeviceHealth) isNews(last *DeviceHealth) bool {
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

// Usable returns why keys cannot be used in the device, or nil. They can be used if the device is
// there and logged in, and has the proven DKEK.
func (d *Device) Usable() error { return d.UsableIn(d.node.View()) }

// UsableIn returns nil if the device was working at its last probe and has the DKEK that is in force in view,
// or the former one. Otherwise it returns the reason.
func (d *Device) UsableIn(view *fsm.View) error {
	proven, ok := view.ProvenSharing()
	if !ok {
		return d.node.ExplainNoDKEK()
	}
	h := d.health.Load()
	switch {
	case h == nil:
		return hsm.ErrGone // not looked at yet
	case errors.Is(h.Err, ErrDeviceBlank):
		return cmp.Or(d.BeingFilled(view), h.Err)
	case h.Err != nil:
		return h.Err
	case dkek.KCV(h.DKEK.KCV) != proven.KCV && !view.IsFormer(dkek.KCV(h.DKEK.KCV)):
		return ErrForeignDKEK
	}
	return nil
}

// HasBegun reports whether this node has looked at its device since the start, and listed
// its keys if it can be used.
func (d *Device) HasBegun() bool {
	if d.health.Load() == nil {
		return false
	}
	return d.slots.isListed() || d.Usable() != nil
}

// AwaitFirstCheck waits a few seconds for the first check of the device, and reports whether that has ended.
func (d *Device) AwaitFirstCheck(ctx context.Context) bool {
	for start := time.Now(); d.Health() == nil; {
		if time.Since(start) >= firstCheckTime || !wait.Sleep(ctx, local.ProposeRetryDelay) {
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
