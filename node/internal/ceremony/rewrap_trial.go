package ceremony

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

const (
	// rewrapTrialTimeout is the limit of a trial in a scratch token, and rewrapTrialTTL how long a good result is not tried again.
	rewrapTrialTimeout = 100 * time.Second
	rewrapTrialTTL     = time.Hour
	// untestedTypesSince is the command version from which every member reads rekeyCheckResponse.UntestedTypes.
	untestedTypesSince = 11
)

// rewrapTrialKey is the test of one type of key in one scratch token.
type rewrapTrialKey struct {
	deviceName string
	keyType    hsm.KeyType
}

// requestRewrapTrial lets a member try a rewrap in its scratch device.
func (c *Manager) requestRewrapTrial(ctx context.Context, at *fsm.Member) (obstacles, warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, rewrapTrialTimeout)
	defer cancel()
	answer, where := c.queryRekeyCheck(ctx, at, rekeyCheckRequest{RunTrial: true}), "the scratch device of "+at.Name
	if answer.Obstacle != "" {
		if ctx.Err() != nil {
			answer.Obstacle += "; run this again, and it goes on with the key types that are left"
		}
		obstacles = []string{fmt.Sprintf("the trial of a rewrap in %s failed: %s", where, answer.Obstacle)}
	}
	for _, t := range hsm.KeyTypes() {
		if slices.Contains(answer.UntestedTypes, t) {
			warnings = append(warnings, fmt.Sprintf("a rewrap of %s keys was not tried: %s lacks that type", t, where))
		}
	}
	return obstacles, warnings
}

// runRewrapTrial tests in the scratch token that keys of the types in use work after a rewrap. No share is needed for that.
// It returns the types that the token lacks.
func (s *ScratchManager) runRewrapTrial(ctx context.Context, view *fsm.View) (untried []hsm.KeyType, err error) {
	d, err := s.lockAndOpen(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, d.eraseAndClose(ctx)) }()
	for _, t := range rewrapTrialTypes(view, d.info.Kind, d.Capabilities()) {
		if !d.Capabilities().Supports(t) {
			untried = append(untried, t)
		} else if this := (rewrapTrialKey{d.name(), t}); time.Since(s.trialPassedAt[this]) >= rewrapTrialTTL {
			if err := d.probeRewrap(ctx, t); err != nil {
				return untried, err
			}
			s.trialPassedAt[this] = time.Now()
		}
	}
	return untried, nil
}

// rewrapTrialTypes returns the types of the live keys that members' devices of a kind will load after their refills. If there
// are no such keys, it returns one type that those devices and the scratch device have.
func rewrapTrialTypes(view *fsm.View, kind string, scratch hsm.Capabilities) []hsm.KeyType {
	var used, common []hsm.KeyType
	for m := range view.Members() {
		if m.Device == nil || m.Device.Kind != kind {
			continue
		}
		common = append(common, m.Device.Types...)
		for class := range view.Census() {
			if class.State.Live() && m.Device.CanHold(class.Type, class.BlobKind) {
				used = append(used, class.Type)
			}
		}
	}
	common = slices.DeleteFunc(common, func(t hsm.KeyType) bool { return !scratch.Makes(t) || t.Legacy() })
	if used == nil && len(common) > 0 {
		return []hsm.KeyType{slices.Min(common)}
	}
	slices.Sort(used)
	return slices.Compact(used)
}

// probeRewrap tests the rewrap of a new key. The host makes that key if the device must not, or might take minutes.
func (s *scratchDevice) probeRewrap(ctx context.Context, t hsm.KeyType) error {
	tried, filled := s.Device, []*scratchDevice{s}
	if c := s.Capabilities(); c.Wraps() && (!c.Makes(t) || t.Family() == hsm.FamilyRSA && t.Bits() > 2048) {
		host := s.manager.newTemporaryDevice()
		defer host.Token.Close()
		tried, filled = hostKeygenDevice{s.Device, host.Device}, append(filled, host)
	}
	return enrol.ProbeRewrap(ctx, tried, []hsm.KeyType{t}, func(dkek *hsm.Secret) error {
		for _, d := range filled {
			if err := d.initialiseForShares(ctx, 1); err != nil {
				return err
			}
			if _, err := d.ImportShare(ctx, dkek); err != nil {
				return err
			}
		}
		return nil
	})
}

// hostKeygenDevice is a device that gets its new keys from another one with the same DKEK.
type hostKeygenDevice struct {
	hsm.Device
	generator hsm.Device
}

func (d hostKeygenDevice) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	made, err := d.generator.Generate(ctx, slot, t, a)
	if err != nil {
		return made, err
	}
	blob, err := d.generator.Wrap(ctx, slot, d.Capabilities().BlobKinds[0])
	if err == nil {
		a.Type, a.Expected = t, made.Public
		_, err = d.Unwrap(ctx, slot, blob, a)
	}
	return made, err
}
