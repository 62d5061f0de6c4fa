// Package drivers opens a software device, a SmartCard-HSM or a PKCS#11 token by its URI. It is for programs that embed
// a node or use a device without a cluster. Its API is stable.
//
// Use [Open], or [OpenWith] if the host has a seal secret of its own. Print a URI only through
// [Redact].
//
//	soft:/var/lib/keycustodian/device?seal-source=file:/run/credentials/seal
//	soft:/var/lib/keycustodian        a folder: the file "device" in it
//	soft:?memory                      deleted with the process
//	smartcard-hsm:serial=DENK0100000?pin-source=file:/run/pin&enrolment=/etc/enrolment.json
//	pkcs11:serial=0123456789abcdef?module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=file:/run/pin
//
// A binary that was built with the tag pkcs11 also opens a SmartCard-HSM by its serial. The
// parameters are pin-source, so-pin-source, enrolment=FILE, and timeout=DURATION, which limits
// one exchange with the card (20 s by default, see [pcsc.Options]). If a reader has limits,
// max-command=BYTES and max-answer=BYTES say so, and chains=yes says that the card takes long
// commands in parts (see smartcard.Options). [Readers] lists cards. A
// card makes and unwraps only the key types that were restored according to its enrolment
// (enrol.Record), and none without an enrolment. The PINs of the manuals are not sent to it
// ([hsm.RefuseDefaultPINs]).
//
// The same binary opens PKCS#11 tokens by URIs of RFC 7512. The attributes serial, token,
// manufacturer, model and slot-id, joined by semicolons, must match exactly one token of the
// module. The parameters are those of a card, and also module-path; slots=N, the number of
// keys; initialised=yes for a token that its owner keeps (see pkcs11.Options); and
// environment=NAME,NAME for variables that the module reads. A token reports itself what it can
// do, and an enrolment can only restrict that. [Tokens] lists tokens.
//
// Parameters of soft are seal-source, pin-source and so-pin-source (file:PATH,
// credential:NAME, fd:N or prompt, see [hsm.ParseSource]), slots=N, and memory.
// A URI never holds a secret itself: pin-value is refused.
//
// A software device needs PINs like a card. If a URI names no source for them, they are derived
// from the seal secret, so that the host always logs in the same way.
//
// Guaranteed: no error repeats a parameter's value. An hsm.ErrNoSecret means that a source has
// no secret at the moment, and that a later call may succeed. Not guaranteed: that the device
// is initialised; check its Info. A node provisions its device in a ceremony, and package
// hsm/standalone does so without a cluster.
//
//	token, err := drivers.Open(ctx, "soft:/var/lib/keycustodian/device?seal-source=credential:seal")
//	defer token.Close()
package drivers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrNoHardware means that this binary has no drivers for hardware.
var ErrNoHardware = errors.New("this binary was built without hardware drivers: use make build-hardware, or the package keycustodian-hardware")

// Open opens the device that a URI names. The caller closes it. For a software device without a
// seal-source, Open makes a seal secret in a file next to the device.
func Open(ctx context.Context, uri string) (hsm.Token, error) { return openURI(ctx, uri, nil, modeUse) }

// OpenWith is Open for a host with a 32-byte seal secret. That secret also seals a software
// device whose URI names no seal-source, so that it need not be on the data disk. The caller
// keeps the secret and wipes it. When the host changes the secret, it must call the token's
// Reseal. A device that was made by Open keeps the secret in the file next to it.
func OpenWith(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeUse)
}

// OpenToEnrol is OpenWith for enrol.Probe: it opens the device for all key types that it may
// support, whatever its enrolment says.
func OpenToEnrol(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeEnrol)
}

// OpenScratch opens a scratch device, which needs no enrolment. It is OpenToEnrol, except that a card
// lacks the key types that failed in its enrolment, if the URI names one of this card.
func OpenScratch(ctx context.Context, uri string) (hsm.Token, error) {
	return openURI(ctx, uri, nil, modeScratch)
}

// OpenOrWait is OpenWith for a host that can run without its device for a while, like a node.
// If hardware is absent or does not answer, it is opened by the first call that finds it. Every
// call before that fails with an hsm.ErrGone that gives the reason. Errors that only a person
// can correct are returned here: in the URI, in a source, or an enrolment of another device.
func OpenOrWait(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeWait)
}

// openMode says what hardware is opened for.
type openMode int

const (
	modeUse     openMode = iota
	modeWait             // like modeUse, but the device may be absent at first
	modeEnrol            // for all key types
	modeScratch          // for all key types that are not known to fail
)

func openURI(ctx context.Context, uri string, seal *hsm.Secret, mode openMode) (hsm.Token, error) {
	if err := ctx.Err(); err != nil {
		return hsm.Token{}, err
	}
	d, rest, err := lookupDriver(uri)
	if err != nil {
		return hsm.Token{}, fmt.Errorf("drivers: open: %w", err)
	}
	token, err := d.open(ctx, rest, seal, mode)
	if err != nil {
		return hsm.Token{}, fmt.Errorf("drivers: open %s: %w", Redact(uri), err)
	}
	return token, nil
}

// parsePathAndQuery splits the part after the scheme, and refuses parameters that are not among known.
func parsePathAndQuery(rest string, known ...string) (path string, values map[string]string, err error) {
	if err := checkNoPIN(rest); err != nil {
		return "", nil, err
	}
	rawPath, rawQuery, _ := strings.Cut(rest, "?")
	if path, err = url.PathUnescape(rawPath); err != nil {
		return "", nil, errors.New("the path has a broken % escape")
	}
	if strings.ContainsAny(path, "#\x00") {
		return "", nil, errors.New("the path has a character that a device path cannot have")
	}
	query, err := url.ParseQuery(strings.ReplaceAll(rawQuery, "+", "%2B")) // only in a web form is a plus a blank
	if err != nil {
		return "", nil, errors.New("the parameters do not parse: name=value, joined by &")
	}
	values = map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		switch {
		case !slices.Contains(known, name) && query.Get(name) == "": // it may be a PIN, or the part of one after an &
			return "", nil, fmt.Errorf("unknown parameter without a value: one of %s", strings.Join(known, ", "))
		case !slices.Contains(known, name):
			return "", nil, fmt.Errorf("unknown parameter %.40q: one of %s", secret.RedactName(name), strings.Join(known, ", "))
		case len(query[name]) > 1:
			return "", nil, fmt.Errorf("parameter %s is given twice", name)
		}
		values[name] = query[name][0]
	}
	return path, values, nil
}

// checkNoPIN refuses a URI that contains a PIN. It looks everywhere: after a wrong separator, the PIN
// would be part of a path or a token's name, which errors repeat.
func checkNoPIN(uri string) error {
	for _, pin := range []string{"so-pin", "pin"} {
		if strings.Contains(uri, pin+"-value=") {
			return fmt.Errorf("%s-value is refused, a URI ends up in process lists and logs: use %s-source=file:PATH", pin, pin)
		}
	}
	if indexMisplacedSecret(uri) >= 0 {
		return errors.New("parameters follow a ? and are joined by &, and a source is not the secret itself: write ?pin-source=file:PATH")
	}
	return nil
}
