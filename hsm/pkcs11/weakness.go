//go:build pkcs11

package pkcs11

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A token may silently ignore the attributes that protect a key, such as CKA_SENSITIVE, so the driver reads
// them back. A key's flaws are the attributes that were ignored or not reported. A weakness is a warning for
// the operator, either about such flaws or about the token as a whole.

// Inspect returns a warning about how the token currently fails to protect its keys, for use in [hsm.Token],
// or "" if it finds no weakness. It checks the keys only if the user is logged in, and uses the attributes
// that were read when each key was last generated, unwrapped or listed.
func (d *Device) Inspect(ctx context.Context) (weakness string, err error) {
	parts, err := d.call(ctx, "inspect", request{kind: reqInspect})
	if err != nil {
		return "", err
	}
	err = decodeJSON(parts, &weakness)
	return weakness, err
}

// inspect implements Device.Inspect in the helper process, which has loaded the token's module.
func (t *token) inspect() (weakness string, err error) {
	const op = "inspect"
	info, err := t.info()
	tokenWeakness := t.weakness()
	switch {
	case err != nil:
		return "", err
	case info.State != hsm.Ready:
		return cmp.Or(tokenWeakness, hsm.WeaknessUnknown+"it has no DKEK yet"), nil
	case !t.loggedIn:
		return cmp.Or(tokenWeakness, hsm.WeaknessUnknown+"the check needs the PIN"), nil
	}
	err = t.withSession(op, readOnly, func(s *session) error {
		weakness, err = s.weaknessOfKeys(op, tokenWeakness)
		return err
	})
	return weakness, err
}

// weaknessOfKeys joins tokenWeakness with the weaknesses of the wrapping key (which is derived from the DKEK)
// and of the keys in the slots. The most severe come first.
func (s *session) weaknessOfKeys(op, tokenWeakness string) (string, error) {
	wrapKey, r, err := s.requireWrappingKey(op)
	if err != nil {
		return "", err
	}
	wrappingFlaws, err := s.readBack(wrapKey.key, s.vendor.wrappingProtections(r), pkcs11.CKA_VALUE)
	if err != nil {
		return "", err
	}
	keyFlaws, err := s.flawsOfKeys()
	if err != nil {
		return "", err
	}

	// Merge the flaws, separately for the keys whose secret can be read in the clear.
	var readable, others flaws
	readableCount := 0
	unreported := wrappingFlaws.unreported
	for _, f := range keyFlaws {
		unreported = append(unreported, f.unreported...)
		if f.readable() {
			readableCount++
			readable.ignored = append(readable.ignored, f.ignored...)
		} else {
			others.ignored = append(others.ignored, f.ignored...)
		}
	}

	var warnings []string
	// A serious flaw means that the token ignored one of the essentialProtections. Such a token works for now, but
	// the driver would refuse to load a DKEK into it after an erasure. The TakesNoDKEK prefix warns of that.
	if wrappingFlaws.serious() {
		warnings = append(warnings, devicekind.TakesNoDKEK+wrappingFlaws.describeIgnored("its wrapping key"))
	} else if len(wrappingFlaws.ignored) > 0 {
		warnings = append(warnings, wrappingFlaws.describeIgnored("its wrapping key"))
	}
	if readableCount > 0 {
		warnings = append(warnings, readable.describeIgnored(words.Count(readableCount, "key")))
	}
	if tokenWeakness != "" {
		warnings = append(warnings, tokenWeakness)
	}
	if len(others.ignored) > 0 {
		warnings = append(warnings, others.describeIgnored("some keys"))
	}
	if slices.ContainsFunc(keyFlaws, func(f flaws) bool { return f.publicReplaceable }) {
		warnings = append(warnings, "the token does not enforce CKA_PRIVATE for public keys")
	}
	if len(unreported) > 0 {
		warnings = append(warnings, hsm.WeaknessUnknown+"the token does not report "+attributeNames(unreported))
	}
	return strings.Join(warnings, "; "), nil
}

// flawsOfKeys returns the recorded flaws of each key. It lists the keys first if they are not cached.
func (s *session) flawsOfKeys() (all []flaws, err error) {
	s.mu.Lock()
	known := s.cachedKeys
	s.mu.Unlock()
	if known == nil {
		known, err = s.list()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range known {
		all = append(all, k.flaws)
	}
	return all, err
}
