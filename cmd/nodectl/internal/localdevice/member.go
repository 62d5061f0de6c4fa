package localdevice

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Whether a PKCS#11 token can be a member's device, in DeviceSummary.Member.
const (
	canBeMember    = "yes"
	partlyMember   = "partly" // only for some families of keys
	cannotBeMember = "no"
	mayBeMember    = "unknown"
)

// checkCanWrap returns why a device cannot hold a DKEK. It returns nil if the device can, or if only its
// user can find out.
func checkCanWrap(ctx context.Context, token hsm.Token) error {
	if trier, ok := token.Device.(hsm.Trier); ok {
		if err := trier.TryDKEK(ctx); errors.Is(err, hsm.ErrWrapsNothing) {
			return err
		}
	}
	return nil
}

// probeEligibility finds out whether a token can be a member's device.
func (s *DeviceSummary) probeEligibility(ctx context.Context, token hsm.Token) {
	trier, ok := token.Device.(hsm.Trier)
	if !ok || !devicekind.Named(s.Kind).MayLackWrapping { // for a card, its enrolment says it
		return
	}
	err := trier.TryDKEK(ctx)
	var deviceErr *hsm.Error
	switch {
	case err == nil:
		s.Member = canBeMember
	case errors.Is(err, hsm.ErrWrapsNothing):
		s.Member, s.MemberWhy = cannotBeMember, hsm.ErrWrapsNothing.Error()
		if errors.As(err, &deviceErr) && deviceErr.Detail != "" {
			s.MemberWhy = deviceErr.Detail + "; the keys on it can be used, but it can make none for a cluster"
		}
	case errors.Is(err, hsm.ErrUnsupported) && errors.As(err, &deviceErr):
		s.Member, s.MemberWhy = partlyMember, deviceErr.Detail
	case errors.Is(err, hsm.ErrNotLoggedIn):
		s.Member, s.MemberWhy = mayBeMember, "only its user can find out"
	default:
		s.Member, s.MemberWhy = mayBeMember, err.Error()
	}
}

// describeEligibility says in one line whether the token can be a member's device.
func (s DeviceSummary) describeEligibility() string {
	if s.MemberWhy == "" {
		return s.Member
	}
	return s.Member + ": " + s.MemberWhy
}

// checkEligibility is describeEligibility for the doctor. types are the key types that the token generates and wraps.
func (s DeviceSummary) checkEligibility(types []hsm.KeyType) Finding {
	common := len(slices.DeleteFunc(slices.Clone(types), func(t hsm.KeyType) bool { return keytype.ByName(t).Generic }))
	f := Finding{Check: "member", Verdict: VerdictOK, What: "it can be a member's device, and makes and wraps keys of "}
	f.What += words.Count(common, "type")
	if generic := len(types) - common; generic > 0 {
		f.What += fmt.Sprintf(", plus %d that a software device refuses", generic)
	}
	switch {
	case s.Member == cannotBeMember:
		f.Verdict, f.What, f.Fix = VerdictBroken, "it cannot be a member's device: "+s.MemberWhy, DeviceHint(hsm.ErrWrapsNothing)
	case s.Member != canBeMember:
		f.Verdict = VerdictUnchecked
		f.What = "it is unknown whether it can be a member's device: " + s.MemberWhy
		f.Fix = "nodectl device info --device URI --pin-source SOURCE"
	case len(types) == 0: // its enrolment names none
		f.Verdict, f.What, f.Fix = VerdictBroken, "it makes no keys that could be restored", "take another token"
	}
	return f
}

// CheckUsable returns why the device cannot become a member's, as far as the summary shows.
func (s DeviceSummary) CheckUsable() error {
	for _, f := range []Finding{s.checkEligibility(hsm.KeyTypes()), s.CheckPINTries(), s.CheckSOPINTries()} {
		if f.Verdict == VerdictBroken {
			return cli.WithHint(f.Fix, fmt.Errorf("%s %s: %s", s.Kind, s.Serial, f.What))
		}
	}
	return nil
}

// protectionFinding says what the doctor, which sends no PIN, cannot find out about a token.
func protectionFinding() Finding {
	return Finding{"protection", VerdictUnchecked, "only its user can check that the token protects the keys on it",
		"nodectl device info --device URI --pin-source SOURCE"}
}
