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

// Inspect returns a warning about how the token currently fails to protect its keys, for use in [hsm.Token],
// or "" if it finds no weakness. It checks the keys only if the user is logged in, and uses the attributes
// that were read when each key was last generated, unwrapped or listed.
func (d *Device) Inspect(ctx context.Context) (weakness string, err error) {
	parts, err := d.call(ctx, "inspect", request{kind: reqInspect})
	if err == nil {
		err = decodeJSON(parts, &weakness)
	}
	return weakness, err
}

// inspect is the helper's side of Device.Inspect.
func (t *token) inspect() (weakness string, err error) {
	const op = "inspect"
	info, err := t.info()
	general := t.weakness()
	switch {
	case err != nil:
		return "", err
	case info.State != hsm.Ready:
		return cmp.Or(general, hsm.WeaknessUnknown+"it has no DKEK yet"), nil
	case !t.loggedIn:
		return cmp.Or(general, hsm.WeaknessUnknown+"the check needs the PIN"), nil
	}
	err = t.withSession(op, false, func(s *session) error {
		weakness, err = s.weaknessOfKeys(op, general)
		return err
	})
	return weakness, err
}

// weaknessOfKeys joins the weaknesses of the wrapping key and of the host's keys with general, the weakness
// of the token itself. The most severe come first.
func (s *session) weaknessOfKeys(op, general string) (string, error) {
	under, r, err := s.requireWrappingKey(op)
	if err != nil {
		return "", err
	}
	wrapping, err := s.readBack(under.key, s.vendor.wrappingProtections(r), pkcs11.CKA_VALUE)
	if err != nil {
		return "", err
	}
	keys, err := s.flawsOfKeys()
	if err != nil {
		return "", err
	}

	var found []string
	if wrapping.serious() { // createWrappingKey would fail for the next DKEK
		found = append(found, devicekind.TakesNoDKEK+wrapping.describeIgnored("its wrapping key"))
	} else if len(wrapping.ignored) > 0 {
		found = append(found, wrapping.describeIgnored("its wrapping key"))
	}

	var readable, others flaws
	exposed, unreported := 0, wrapping.unreported
	for _, f := range keys {
		unreported = append(unreported, f.unreported...)
		if f.readable() {
			exposed, readable.ignored = exposed+1, append(readable.ignored, f.ignored...)
		} else {
			others.ignored = append(others.ignored, f.ignored...)
		}
	}
	if exposed > 0 {
		found = append(found, readable.describeIgnored(words.Count(exposed, "key")))
	}
	if general != "" {
		found = append(found, general)
	}
	if len(others.ignored) > 0 {
		found = append(found, others.describeIgnored("some keys"))
	}
	if slices.ContainsFunc(keys, func(f flaws) bool { return f.publicReplaceable }) {
		found = append(found, "the token does not enforce CKA_PRIVATE for public keys")
	}
	if len(unreported) > 0 {
		found = append(found, hsm.WeaknessUnknown+"the token does not report "+attributeNames(unreported))
	}
	return strings.Join(found, "; "), nil
}

// flawsOfKeys returns the recorded flaws of each key. It lists the keys first if they are not cached.
func (s *session) flawsOfKeys() (all []flaws, err error) {
	s.mu.Lock()
	known := s.known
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
