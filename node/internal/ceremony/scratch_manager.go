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
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ScratchLabel is the label of a token that Config.OpenScratch may erase although it is not
// blank. A token has this label after every proof.
const ScratchLabel = "keycustodian scratch"

const (
	// pendingErasureFile exists while a scratch token may hold the DKEK. It has the token's serial, or
	// one per line if there are several.
	pendingErasureFile = "scratch"
	// scratchEraseInterval is how often the erasure of a token that was not erased is tried again.
	scratchEraseInterval = time.Minute
	// scratchLockTimeout is how long a caller waits for a device that is in use. Another caller may only be reading its
	// serial, or erasing it for a ceremony that has ended. It is well below PeerCallTimeout, so that the refusal arrives.
	scratchLockTimeout = 3 * time.Second
	// scratchEraseTimeout is the limit for erasing a token. It is long enough for a slow one.
	scratchEraseTimeout = 5 * time.Minute
)

var (
	// errNoScratchDevice: a proof must not put the DKEK together in a host if no host has it
	// otherwise.
	errNoScratchDevice = errors.New("this node's own device is hardware, and its host must not get the DKEK for a proof: " +
		"configure a scratch device of the same kind here, or have it proven at a node that has one; " +
		"a software device also counts as hardware while it does not answer")
	// errScratchBusy: one proof at a time.
	errScratchBusy = errors.New("node: the scratch device is in use for another proof: try again when that has ended")
	// errScratchOwnerUnknown: no majority could be asked whether the token is a member's device.
	errScratchOwnerUnknown = errors.New("is not used until this node knows that it is no member's device: try again when this node reaches the others")
)

// inMemorySerial is the serial, in an entry, of a software device in memory.
const inMemorySerial = "memory"

// ScratchManager manages the device in which a proof puts the DKEK together. That is the scratch token
// of the configuration. Without one it is a software device in memory, if this node's own
// device is software: such a host has the DKEK anyway.
type ScratchManager struct {
	node      *local.Node
	ownDevice *device.Device
	// openToken opens the scratch device of the configuration; nil: there is none.
	openToken       func(context.Context) (hsm.Token, error)
	lock            wait.Lock                    // held while the token is open
	NewMemoryDevice func() hsm.Device            // a blank device in memory
	trialPassedAt   map[rewrapTrialKey]time.Time // when each trial last succeeded; used with turn held
	lastKind        atomic.Pointer[string]       // of the token that was opened last
}

func NewScratchManager(n *local.Node, device *device.Device, configured func(context.Context) (hsm.Token, error)) *ScratchManager {
	return &ScratchManager{node: n, ownDevice: device, openToken: configured, lock: wait.NewLock(), trialPassedAt: map[rewrapTrialKey]time.Time{},
		NewMemoryDevice: func() hsm.Device { return soft.NewMemory(soft.Options{}) }}
}

// Start erases a token in which an earlier process left the DKEK.
func (s *ScratchManager) Start() {
	if s.openToken == nil {
		return
	}
	s.node.Go(func(ctx context.Context) {
		again := time.NewTicker(scratchEraseInterval)
		defer again.Stop()
		for {
			if err := s.eraseIfPending(ctx); err != nil && ctx.Err() == nil {
				s.node.Logger().Error("the scratch device may hold the DKEK: plug it in, and it is erased; or nodectl device init; "+
					"where it was destroyed, delete the file "+pendingErasureFile+" in the data folder", "reason", err)
			}
			select {
			case <-again.C:
			case <-ctx.Done():
				return
			}
		}
	})
}

// eraseIfPending erases the token if it may hold the DKEK. It does not change another token in its
// place.
func (s *ScratchManager) eraseIfPending(ctx context.Context) error {
	if err := s.lock.Take(ctx); err != nil { // a running proof erases the token itself
		return err
	}
	left, err := s.pendingErasures()
	if err != nil || len(left) == 0 {
		s.lock.Give()
		return err
	}
	d, err := s.openLocked(ctx)
	if err != nil {
		s.lock.Give()
		return err
	}
	if d.mayHoldDKEK = slices.Contains(left, d.info.Serial); !d.mayHoldDKEK {
		err = fmt.Errorf("node: scratch device %s is there, and not %s", d.name(), strings.Join(left, " or "))
	}
	return errors.Join(err, d.eraseAndClose(ctx))
}

// pendingErasures returns the serials of the tokens that may hold the DKEK.
func (s *ScratchManager) pendingErasures() ([]string, error) {
	content, err := s.node.Files().Read(pendingErasureFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return strings.Split(string(content), "\n"), err
}

// setPendingErasure records whether a token may hold the DKEK.
func (s *ScratchManager) setPendingErasure(serial string, holds bool) error {
	left, err := s.pendingErasures()
	if err != nil {
		return err
	}
	left = slices.DeleteFunc(left, func(other string) bool { return other == serial })
	if holds {
		left = append(left, serial)
	}
	if len(left) == 0 {
		return s.node.Files().Remove(pendingErasureFile)
	}
	return s.node.Files().Write(pendingErasureFile, []byte(strings.Join(left, "\n")))
}

// lockAndOpen opens the device, for one proof at a time. Its close lets the next proof begin.
func (s *ScratchManager) lockAndOpen(ctx context.Context) (*scratchDevice, error) {
	waiting, cancel := context.WithTimeout(ctx, s.node.ScaleTimeout(scratchLockTimeout))
	defer cancel()
	if s.lock.Take(waiting) != nil {
		return nil, errScratchBusy
	}
	d, err := s.openLocked(ctx)
	if err != nil {
		s.lock.Give()
	}
	return d, err
}

func (s *ScratchManager) openLocked(ctx context.Context) (d *scratchDevice, err error) {
	d = &scratchDevice{manager: s}
	own := s.openToken
	switch {
	case own != nil:
		d.Token, err = own(ctx)
	case s.ownDevice.ProbeIsSoftware(ctx):
		d.Token = s.newMemoryToken()
	default:
		return nil, errNoScratchDevice
	}
	if err != nil {
		return nil, fmt.Errorf("node: scratch device: %w", err)
	}
	if d.info, err = d.Info(ctx); err == nil && own != nil {
		s.lastKind.Store(new(d.info.Kind))
		err = s.checkUsableAsScratch(ctx, d)
	}
	if err != nil {
		return nil, errors.Join(err, d.Token.Close())
	}
	return d, nil
}

// newMemoryToken is a blank software device. Its PINs need not be secret: only this process reaches
// it.
func (s *ScratchManager) newMemoryToken() hsm.Token {
	zeros := func(n int) hsm.Source {
		return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(bytes.Repeat([]byte{'0'}, n)), nil }
	}
	return hsm.Token{Device: s.NewMemoryDevice(), PIN: zeros(6), SOPIN: zeros(16)}
}

// newTemporaryDevice is a blank scratch device in memory, whatever the configuration names. The caller closes its Token.
func (s *ScratchManager) newTemporaryDevice() *scratchDevice {
	return &scratchDevice{Token: s.newMemoryToken(), manager: &ScratchManager{node: s.node, ownDevice: s.ownDevice}}
}

// checkUsableAsScratch returns an error if a device must not be used for proofs, which erase it. It must be
// blank or have the label ScratchLabel, and must not be a member's device.
func (s *ScratchManager) checkUsableAsScratch(ctx context.Context, d *scratchDevice) error {
	if d.PIN == nil || d.SOPIN == nil {
		return fmt.Errorf("node: scratch device %s: it is initialised for every proof: give its URI a pin-source and a so-pin-source", d.name())
	}
	// A token's host puts the DKEK together whenever the token gets it, so it may do that for
	// a scratch one too. A card's host never does.
	inHost := !d.Capabilities().Combines && s.ownDevice.Capabilities().Combines
	if !s.ownDevice.ProbeIsSoftware(ctx) && (devicekind.Named(d.info.Kind).Software || inHost) {
		return fmt.Errorf("node: scratch device %s would have the DKEK put together in this host's memory: %w", d.name(), errNoScratchDevice)
	}
	if d.info.State != hsm.Blank && d.info.Label != ScratchLabel {
		return fmt.Errorf("node: scratch device %s is not blank (%s, label %.32q), and is left alone: initialise it with the label %q, which erases it",
			d.name(), d.info.State, d.info.Label, ScratchLabel)
	}
	view, err := s.viewForOwnerCheck(ctx, d.info.Serial)
	if err != nil {
		return fmt.Errorf("node: scratch device %s %w: %w", d.name(), errScratchOwnerUnknown, err)
	}
	owner := ""
	if own, err := s.ownDevice.Info(ctx); err == nil && own.Serial == d.info.Serial {
		owner = s.node.Name()
	}
	for m := range view.Members() {
		if m.Device != nil && m.Device.Serial == d.info.Serial {
			owner = m.Name
		}
	}
	if owner != "" {
		return fmt.Errorf("node: scratch device %s is the device of %s, and is left alone: name another one", d.name(), owner)
	}
	if err := s.ownDevice.RejectedPINs().CheckInitPINs(ctx, d.Device, d.PIN, d.SOPIN); err != nil {
		return fmt.Errorf("node: scratch device %s could not be initialised: %w: mend its pin-source and so-pin-source", d.name(), err)
	}
	return s.checkNoForeignObjects(ctx, d)
}

// checkNoForeignObjects refuses a device in which another program keeps something. If the device shows that only
// with another PIN, its label decides. A device in which this node has left the DKEK is erased in any
// case.
func (s *ScratchManager) checkNoForeignObjects(ctx context.Context, d *scratchDevice) error {
	if left, err := s.pendingErasures(); err != nil || slices.Contains(left, d.info.Serial) {
		return err
	}
	objects, err := device.ListContents(ctx, d.Device, func() error {
		pin, err := d.PIN(ctx)
		if err != nil {
			return err
		}
		defer pin.Wipe()
		return d.login(ctx, pin)
	})
	if device.IsPINError(err) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: the objects in scratch device %s cannot be listed: %w", d.name(), err)
	}
	if len(objects) > 0 {
		return fmt.Errorf("node: scratch device %s holds in slot %d an object of another program (%s %.64q), and is left alone: "+
			"delete it there, or name another device", d.name(), objects[0].Slot, objects[0].Type, objects[0].Label)
	}
	return nil
}

// viewForOwnerCheck returns a state that shows whose device a token is. A node that has started may not
// know its members yet, so a majority is asked. It is not asked about a token in which this
// node has left the DKEK: that token must be erased in any case.
func (s *ScratchManager) viewForOwnerCheck(ctx context.Context, serial string) (*fsm.View, error) {
	if left, err := s.pendingErasures(); err == nil && slices.Contains(left, serial) {
		return s.node.View(), nil
	}
	return s.node.LatestView(ctx)
}

// identifyDevice identifies the device in which this node proves shares, as its entry in an Open names
// it to the operators; fsm.NoDevice if there is none. It returns an error if the device is in
// use, or if nobody can say whose it is: the device will be there later.
func (s *ScratchManager) identifyDevice(ctx context.Context) (hsm.Info, error) {
	if s.openToken == nil && s.ownDevice.ProbeIsSoftware(ctx) {
		return hsm.Info{Kind: soft.Kind, Serial: inMemorySerial}, nil
	}
	d, err := s.lockAndOpen(ctx)
	if errors.Is(err, hsm.ErrInUse) || errors.Is(err, errScratchBusy) || errors.Is(err, errScratchOwnerUnknown) {
		return hsm.Info{}, err
	}
	if err == nil {
		return hsm.Info{Kind: d.info.Kind, Serial: d.info.Serial}, d.eraseAndClose(ctx) // its certificate may change at every proof
	}
	s.node.Logger().Warn("ceremony: this node proves no shares", "reason", err)
	return hsm.Info{Kind: fsm.NoDevice, Serial: fsm.NoDevice}, nil
}
