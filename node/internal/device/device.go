package device

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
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
