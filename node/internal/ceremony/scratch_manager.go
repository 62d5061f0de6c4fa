package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ScratchLabel is the label that marks a token (a card or other configured device) as a scratch device.
// A configured scratch token is used only if it is blank or has this label, and it receives the label
// whenever the node erases it.
const ScratchLabel = "keycustodian scratch"

const (
	// pendingErasureFile is the file in the data directory that lists the serial numbers of the scratch
	// tokens that may hold the DKEK, one per line. It does not exist if there are none. A token is listed from
	// before the erasure that precedes a proof until the erasure that follows it is complete.
	pendingErasureFile = "scratch"

	// scratchEraseInterval is how often the node retries the erasure of such a token.
	scratchEraseInterval = time.Minute

	// scratchUnplugInterval is how often the node checks, while that erasure is paused, whether the token was
	// unplugged. The pause's error tells the operator to unplug it for longer than this.
	scratchUnplugInterval = 10 * time.Second

	// scratchLockTimeout is how long lockAndOpen waits for a scratch device that is in use. A short wait is
	// worthwhile, because the current user may only be reading the serial number, or erasing the device
	// after a ceremony. The timeout is well below PeerCallTimeout, so that a call from another node
	// receives errScratchBusy before it times out.
	scratchLockTimeout = 3 * time.Second

	// scratchEraseTimeout limits the erasure of a token. It is long enough for a slow one.
	scratchEraseTimeout = 5 * time.Minute
)

var (
	// errNoScratchDevice means that the node has no device in which it may perform a proof (see
	// [ScratchManager]). Its own device hides the DKEK from the host, so the scratch device must do so too.
	errNoScratchDevice = errors.New(
		"this node's own device is hardware (or is not responding), " +
			"so testing shares must not expose the DKEK to its host: " +
			"configure a scratch device of the same kind on this node, or use a node that has one")

	// errScratchBusy means that the scratch device was still in use when lockAndOpen stopped waiting.
	errScratchBusy = errors.New("node: the scratch device is in use for another test: try again when that has finished")

	// errScratchOwnerUnknown means that the node could not confirm that the token is not a member's own
	// device, typically for lack of a quorum. Its text continues a message that begins with the token's name.
	errScratchOwnerUnknown = errors.New("cannot be used until this node confirms that it is not a member's device: " +
		"try again when the other nodes are reachable")
)

// A scratchContentsError means that a token holds another program's objects or cannot be listed. Finding that out
// costs a login, for which a card writes its retry counter.
type scratchContentsError struct{ error }

func (e *scratchContentsError) Unwrap() error { return e.error }

// isScratchContentsError reports whether err is a [scratchContentsError] of a token that is still connected.
func isScratchContentsError(err error) bool {
	return errors.As(err, new(*scratchContentsError)) && !errors.Is(err, hsm.ErrGone)
}

// eraseTask is the only task of [ScratchManager.erasures].
var eraseTask = device.WriteTask{Action: "erase itself"}

// inMemorySerial is the placeholder that a ceremony request has in place of a serial number if the
// recipient combines the shares in memory.
const inMemorySerial = "memory"

// ScratchManager manages a node's scratch device.
//
// To prove that shares are correct, a node must load them into a device, which erases that device's
// contents. If the node's own device is to stay in service, the node uses a scratch device for this.
// Which device that is depends on the node:
//
//   - If the node's configuration names a scratch token, that token is used.
//   - Otherwise, if the node's own device is a software device, a software device in memory is used.
//     That exposes the DKEK to the host, but the host of a software device has the DKEK anyway.
//   - Otherwise the node has no scratch device. It may still be configured to check new shares and a
//     rekey's keys in memory: see [runner.proveInMemory].
//
// The manager admits one user at a time, refuses tokens that may hold something of value, and makes
// sure that a token which received the DKEK is erased again, even after a crash.
type ScratchManager struct {
	node      *local.Node
	ownDevice *device.Device // the node's own device, not the scratch device

	// openToken opens the configured scratch token. It is nil if none is configured.
	openToken func(context.Context) (hsm.Token, error)

	inMemory bool // whether the node may check new shares in memory although its own device is hardware

	// lock is held while the scratch device is open.
	lock wait.Lock

	// NewMemoryDevice returns a blank software device in memory. Tests replace it. The device
	// serves no clients, so it may hold keys on curves whose arithmetic is not constant-time.
	NewMemoryDevice func() hsm.Device

	// trialPassedAt records when the scratch device last passed a trial for a key type. A trial tests,
	// before a rekey, that the device accepts keys that were wrapped under a new DKEK in software (see
	// [ScratchManager.runRewrapTrial]). It is guarded by lock.
	trialPassedAt map[rewrapTrialKey]time.Time

	// lastKind is the device kind of the most recently opened token, or nil. It can be read while the
	// token is in use.
	lastKind atomic.Pointer[string]

	// erasures pauses the background erasure of a token that keeps failing.
	erasures device.WriteLimiter

	// erasureErr is the result of the latest attempt to erase a token. See [Manager.ScratchErasureErr].
	erasureErr atomic.Pointer[error]
}

// NewScratchManager returns a manager for the scratch token that openToken opens. openToken is nil if
// no token is configured. Only then may inMemory be set, which allows new shares to be checked in memory.
func NewScratchManager(
	node *local.Node, ownDevice *device.Device, openToken func(context.Context) (hsm.Token, error), inMemory bool,
) *ScratchManager {
	return &ScratchManager{
		node:            node,
		ownDevice:       ownDevice,
		openToken:       openToken,
		inMemory:        inMemory,
		lock:            wait.NewLock(),
		trialPassedAt:   map[rewrapTrialKey]time.Time{},
		NewMemoryDevice: func() hsm.Device { return soft.NewMemory(soft.Options{GenericCurves: true}) },
	}
}

// Start starts a goroutine that erases the scratch token if a crash or a failed erasure has left the
// DKEK in it. The goroutine checks at once, and then periodically until the node stops. Start does
// nothing if no token is configured.
func (s *ScratchManager) Start() {
	if s.openToken == nil {
		return
	}
	s.node.Go(func(ctx context.Context) {
		for {
			delay := scratchEraseInterval
			err := s.eraseIfPending(ctx)
			s.erasureErr.Store(&err)
			if err != nil && ctx.Err() == nil && !errors.Is(err, device.ErrWritePaused) {
				s.node.Logger().Error(
					"the scratch device may hold the DKEK: plug it in so that the node can erase it. "+
						hints.For(cause.ScratchUnerased)+". "+
						"If the device was destroyed, delete the file "+pendingErasureFile+" in the data directory",
					"reason", err)
			}
			if s.erasures.Check(eraseTask) != nil {
				delay = scratchUnplugInterval
			}
			if !wait.Sleep(ctx, delay) {
				return
			}
		}
	})
}

// ScratchErasureErr returns the reason why a scratch token that may hold the DKEK has not been erased, or nil if
// there is no such token.
func (m *Manager) ScratchErasureErr() error {
	if err := m.scratch.erasureErr.Load(); err != nil {
		return device.RedactPINPath(*err)
	}
	return nil
}

// eraseIfPending erases the scratch token if pendingErasureFile lists it. If the file lists only other
// tokens, it returns an error and does not erase the one that is plugged in.
func (s *ScratchManager) eraseIfPending(ctx context.Context) error {
	// Lock before reading the file. The file also lists a token that a proof is using right now, and
	// that proof erases the token itself before it releases the lock.
	if err := s.lock.Acquire(ctx); err != nil {
		return err
	}
	pending, err := s.pendingErasures()
	if err != nil || len(pending) == 0 {
		s.lock.Release()
		return err
	}
	if pauseErr := s.erasures.Check(eraseTask); pauseErr != nil {
		defer s.lock.Release()
		if s.isUnpluggedLocked(ctx, pending) {
			s.erasures.RecordUnplug()
		}
		return pauseErr
	}
	d, err := s.openLocked(ctx)
	if isScratchContentsError(err) {
		s.erasures.Record(eraseTask, strings.Join(pending, " or "), err)
	}
	if err != nil {
		s.lock.Release()
		return err
	}

	d.mayHoldDKEK = slices.Contains(pending, d.info.Serial)
	if !d.mayHoldDKEK {
		err = fmt.Errorf("node: scratch device %s is connected, but the device that must be erased is %s",
			d.name(), strings.Join(pending, " or "))
	}
	closeErr := d.eraseAndClose(ctx) // erases only if d.mayHoldDKEK is set, and releases the lock
	return errors.Join(err, closeErr)
}

// isUnpluggedLocked reports whether none of the tokens with the given serial numbers is connected. It neither logs
// in nor writes to a token. The caller must hold s.lock.
func (s *ScratchManager) isUnpluggedLocked(ctx context.Context, serials []string) bool {
	token, err := s.openToken(ctx)
	if err != nil {
		return !errors.Is(err, hsm.ErrInUse)
	}
	defer token.Close()
	info, err := token.Info(ctx)
	return err != nil || !slices.Contains(serials, info.Serial)
}

// isHalfErased reports whether this node's erasure of the token that info describes was interrupted after the token
// had lost its label. A listed token that someone has since given a label or a DKEK does not qualify.
func (s *ScratchManager) isHalfErased(info hsm.Info) bool {
	if info.Label != "" || info.State != hsm.SharesMissing {
		return false
	}
	pending, err := s.pendingErasures()
	return err == nil && slices.Contains(pending, info.Serial)
}

// pendingErasures returns the serial numbers of the tokens that may hold the DKEK.
func (s *ScratchManager) pendingErasures() ([]string, error) {
	content, err := s.node.Files().Read(pendingErasureFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return strings.Split(string(content), "\n"), err
}

// setPendingErasure adds a token's serial number to pendingErasureFile, or removes it.
func (s *ScratchManager) setPendingErasure(serial string, mayHoldDKEK bool) error {
	pending, err := s.pendingErasures()
	if err != nil {
		return err
	}
	pending = slices.DeleteFunc(pending, func(other string) bool { return other == serial })
	if mayHoldDKEK {
		pending = append(pending, serial)
	}
	if len(pending) == 0 {
		return s.node.Files().Remove(pendingErasureFile)
	}
	return s.node.Files().Write(pendingErasureFile, []byte(strings.Join(pending, "\n")))
}

// lockAndOpen opens the scratch device for exclusive use. It returns errScratchBusy if it cannot
// acquire s.lock in time. On success, the caller must call [scratchDevice.eraseAndClose], which
// releases the lock.
func (s *ScratchManager) lockAndOpen(ctx context.Context) (*scratchDevice, error) {
	lockCtx, cancel := context.WithTimeout(ctx, s.node.ScaleTimeout(scratchLockTimeout))
	defer cancel()
	if err := s.lock.Acquire(lockCtx); err != nil {
		return nil, errScratchBusy
	}
	d, err := s.openLocked(ctx)
	if err != nil {
		s.lock.Release()
	}
	return d, err
}

// openLocked opens the configured token and checks that it may be used, or else creates a device in
// memory if that is allowed. The caller must hold s.lock.
func (s *ScratchManager) openLocked(ctx context.Context) (*scratchDevice, error) {
	d := &scratchDevice{manager: s}
	switch {
	case s.openToken != nil:
		token, err := s.openToken(ctx)
		if err != nil {
			return nil, fmt.Errorf("node: scratch device: %w", err)
		}
		d.Token = token
	case s.ownDevice.ProbeIsSoftware(ctx):
		d.Token = s.newMemoryToken()
	default:
		return nil, errNoScratchDevice
	}

	if err := s.loadInfoAndCheck(ctx, d); err != nil {
		closeErr := d.Token.Close()
		return nil, errors.Join(err, closeErr)
	}
	return d, nil
}

// loadInfoAndCheck sets d.info. For a configured token, it also updates s.lastKind and checks that the token
// may be used as a scratch device.
func (s *ScratchManager) loadInfoAndCheck(ctx context.Context, d *scratchDevice) (err error) {
	d.info, err = d.Info(ctx)
	if err != nil || s.openToken == nil {
		return err
	}
	s.lastKind.Store(new(d.info.Kind))
	return s.checkUsableAsScratch(ctx, d)
}

// newMemoryToken returns a blank software device in memory. Its PINs need not be secret, because only
// this process can access it.
func (s *ScratchManager) newMemoryToken() hsm.Token {
	allZeros := func(digits int) hsm.Source {
		return func(context.Context) (*hsm.Secret, error) {
			return hsm.NewSecret(bytes.Repeat([]byte{'0'}, digits)), nil
		}
	}
	return hsm.Token{Device: s.NewMemoryDevice(), PIN: allZeros(6), SOPIN: allZeros(16)}
}

// newTemporaryDevice returns a blank scratch device in memory, even if a token is configured. It does
// not acquire s.lock, so the caller must close it with Token.Close instead of eraseAndClose.
func (s *ScratchManager) newTemporaryDevice() *scratchDevice {
	// [scratchDevice.isPersistent] tests whether the device's manager has a configured token. A separate manager
	// without one ensures that this device is never listed in pendingErasureFile.
	return &scratchDevice{Token: s.newMemoryToken(), manager: &ScratchManager{node: s.node, ownDevice: s.ownDevice}}
}

// identifyDevice returns the kind and serial number of this node's scratch device, as they appear in
// a ceremony request. If the node has no usable scratch device, it logs the reason and returns
// [fsm.NoDevice] for both.
//
// If the device is only temporarily unavailable, because it is in use or no quorum is reachable,
// identifyDevice returns an error instead. NoDevice becomes part of the request that the operators approve,
// so a brief outage must not produce it: this node would then prove no shares in that whole ceremony.
func (s *ScratchManager) identifyDevice(ctx context.Context) (hsm.Info, error) {
	if s.openToken == nil && s.ownDevice.ProbeIsSoftware(ctx) {
		return hsm.Info{Kind: soft.Kind, Serial: inMemorySerial}, nil
	}
	if s.inMemory {
		return hostDeviceInfo, nil
	}
	d, err := s.lockAndOpen(ctx)
	if errors.Is(err, hsm.ErrInUse) || errors.Is(err, errScratchBusy) || errors.Is(err, errScratchOwnerUnknown) {
		return hsm.Info{}, err
	}
	if err != nil {
		s.node.Logger().Warn("ceremony: this node cannot test DKEK shares without a usable scratch device",
			"reason", err)
		return hsm.Info{Kind: fsm.NoDevice, Serial: fsm.NoDevice}, nil
	}
	// Omit the device's certificate, which may change whenever the device is erased.
	info := hsm.Info{Kind: d.info.Kind, Serial: d.info.Serial}
	closeErr := d.eraseAndClose(ctx)
	return info, closeErr
}
