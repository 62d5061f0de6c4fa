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

// Inspect returns the token's present weakness, for hsm.Token. The keys are checked only after a login.
// Their attributes are as they were when each was last made, unwrapped or listed.
func (d *Device) Inspect(ctx context.Context) (weakness string, err error) {
	parts, err := d.call(ctx, "inspect", request{kind: reqInspect})
	if err == nil {
		err = decodeJSON(parts, &weakness)
	}
	return weakness, err
}

// inspect joins the weaknesses of the wrapping key, of the other keys and of the token, the worst first.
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
	if wrapping.serious() { // createWrappingKey would refuse the next one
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

// flawsOfKeys returns what was noted about each key. It lists the keys if they are not known yet.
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
