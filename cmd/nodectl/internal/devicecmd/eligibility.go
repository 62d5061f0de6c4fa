package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A cluster replicates a key by wrapping it under the DKEK, and not every PKCS #11 token can do that. In this
// file, a token is eligible if it can, and may therefore be a member's device. The driver's TryDKEK method
// tests this with temporary objects, and returns hsm.ErrWrapsNothing if the token cannot hold a DKEK.

// The values of DeviceSummary.Member report whether a PKCS #11 token can be a cluster member's device.
const (
	eligible           = "yes"
	partlyEligible     = "partly" // only for some families of keys
	ineligible         = "no"
	eligibilityUnknown = "unknown"
)

// checkCanWrap returns an error if the device is known to be unable to wrap keys under a DKEK, or if its
// module hangs. It returns nil if the test is inconclusive, for example because it needs a login.
func checkCanWrap(ctx context.Context, token hsm.Token) error {
	if trier, ok := token.Device.(hsm.Trier); ok {
		if err := trier.TryDKEK(ctx); errors.Is(err, hsm.ErrWrapsNothing) || errors.Is(err, pkcs11.ErrSilent) {
			return err
		}
	}
	return nil
}

// probeEligibility tests whether a token can be a member's device, and sets s.Member and s.MemberWhy. It returns
// an error only if the token's module hangs.
func (s *DeviceSummary) probeEligibility(ctx context.Context, token hsm.Token) error {
	trier, ok := token.Device.(hsm.Trier)
	if !ok || !devicekind.Named(s.Kind).MayLackWrapping { // a card is tested by "nodectl device enroll" instead
		return nil
	}
	err := trier.TryDKEK(ctx)
	var deviceErr *hsm.Error
	switch {
	case err == nil:
		s.Member = eligible
	case errors.Is(err, pkcs11.ErrSilent):
		return err
	case errors.Is(err, hsm.ErrWrapsNothing):
		s.Member, s.MemberWhy = ineligible, hsm.ErrWrapsNothing.Error()
		if errors.As(err, &deviceErr) && deviceErr.Detail != "" {
			s.MemberWhy = deviceErr.Detail +
				"; the keys on it can be used, but it cannot generate keys for a cluster"
		}
	case errors.Is(err, hsm.ErrUnsupported) && errors.As(err, &deviceErr): // Detail lists the unsupported types
		s.Member, s.MemberWhy = partlyEligible, deviceErr.Detail
	case errors.Is(err, hsm.ErrNotLoggedIn):
		s.Member, s.MemberWhy = eligibilityUnknown, "the test requires the PIN"
	default:
		s.Member, s.MemberWhy = eligibilityUnknown, err.Error()
	}
	return nil
}

// describeEligibility formats s.Member and s.MemberWhy as one line.
func (s DeviceSummary) describeEligibility() string {
	if s.MemberWhy == "" {
		return s.Member
	}
	return s.Member + ": " + s.MemberWhy
}

// checkEligibility converts s.Member to a finding. types lists the key types that the token can generate
// and wrap.
func (s DeviceSummary) checkEligibility(types []hsm.KeyType) Finding {
	// A generic type uses a curve that Go's standard library does not implement. These types are counted
	// separately, because a software device refuses them: their arithmetic is not constant-time.
	isGeneric := func(t hsm.KeyType) bool { return keytype.ByName(t).Generic }
	common := len(slices.DeleteFunc(slices.Clone(types), isGeneric))
	f := Finding{Check: "member", Verdict: VerdictOK,
		What: "the token can be a member's device, and can generate and wrap keys of "}
	f.What += words.Count(common, "type")
	if generic := len(types) - common; generic > 0 {
		f.What += fmt.Sprintf(", plus %d that software devices do not support", generic)
	}
	switch {
	case s.Member == ineligible:
		f.Verdict, f.What, f.Fix = VerdictBroken, "the token cannot be a member's device: "+s.MemberWhy,
			localdevice.DeviceHint(hsm.ErrWrapsNothing)
	case s.Member == partlyEligible:
		f.Verdict, f.What = VerdictWarning, "the token can be a member's device for some key types only: "+s.MemberWhy
		f.Fix = "use another token if the cluster needs the other key types"
	case s.Member != eligible:
		f.Verdict = VerdictUnchecked
		f.What = "cannot determine whether the token can be a member's device: " + s.MemberWhy
		f.Fix = "nodectl device info --device URI --pin-source SOURCE"
	case len(types) == 0: // "nodectl device enroll" recorded no restorable type
		f.Verdict, f.What, f.Fix = VerdictBroken, "the token cannot back up and restore any key type",
			"use another token"
	}
	return f
}

// CheckUsable returns an error if the summary shows that a member cannot use the device, because it cannot
// wrap keys or one of its PINs is blocked.
func (s DeviceSummary) CheckUsable() error {
	// checkEligibility is passed every key type, so that its verdict depends on s.Member alone.
	for _, f := range []Finding{s.checkEligibility(hsm.KeyTypes()), s.CheckPINTries(), s.CheckSOPINTries()} {
		if f.Verdict == VerdictBroken {
			return cli.WithHint(f.Fix, fmt.Errorf("%s %s: %s", s.Kind, s.Serial, f.What))
		}
	}
	return nil
}

// protectionFinding reports that a token's protection of its keys was not checked. That check needs a
// login, and "nodectl device doctor" sends no PIN to a token.
func protectionFinding() Finding {
	return Finding{"protection", VerdictUnchecked, "the PIN is required to check that the token protects its keys",
		"nodectl device info --device URI --pin-source SOURCE"}
}
