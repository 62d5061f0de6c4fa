// Package drivers opens a software device, a SmartCard-HSM or a PKCS#11 token by its URI. It is for programs that embed
// a node or use a device without a cluster. Its API is stable.
//
// Start with [Open], or with [OpenWith] if the calling program (the host) has its own seal secret,
// the key that encrypts its secrets on disk. Pass a URI through [Redact] before printing it.
//
//	token, err := drivers.Open(ctx, "soft:/var/lib/keycustodian/device?seal-source=credential:seal")
//	defer token.Close()
//
// An opened device is not necessarily initialised; check its Info. A node provisions its device in
// a ceremony, and package hsm/standalone does so without a cluster.
//
// # URIs
//
//	soft:/var/lib/keycustodian/device?seal-source=file:/run/credentials/seal
//	soft:/var/lib/keycustodian        uses the file "device" in this directory
//	soft:?memory                      deleted with the process
//	smartcard-hsm:serial=DENK0100000?pin-source=file:/run/pin&enrolment=/etc/enrolment.json
//	pkcs11:serial=0123456789abcdef?module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=file:/run/pin
//
// A URI never contains a secret, so pin-value is rejected. Instead, pin-source and so-pin-source
// specify where to read the user PIN and the security officer's PIN: file:PATH, credential:NAME,
// fd:N or prompt (see [hsm.ParseSource]). [hsm.ErrNoSecret] means that a source is currently
// unavailable, and that a later call may succeed. Errors omit parameter values that could be secrets.
//
// # Software devices
//
// The soft scheme also accepts seal-source, slots=N and memory. A software device requires PINs, as
// a card does. A PIN without a source is derived from the seal secret, so that the host can log in
// to every kind of device in the same way.
//
// # SmartCard-HSMs
//
// The hardware drivers require the build tag pkcs11. A card is identified by its serial, which
// [Readers] lists. Factory default PINs are rejected (see [hsm.RefuseDefaultPINs]). The additional
// parameters are:
//
//   - enrolment=FILE names the card's enrolment record (enrol.Record), which lists the key types
//     that passed a backup and restore test. The card generates only those types, and none without
//     a record. The same applies to unwrapping, except for types that the firmware can use but
//     cannot safely generate.
//   - timeout=DURATION limits one exchange with the card. The default is 20 s (see [pcsc.Options]).
//   - max-command=BYTES and max-answer=BYTES specify the reader's size limits, if it has any.
//   - chains=yes specifies that the card accepts long commands in parts (see smartcard.Options).
//
// # PKCS#11 tokens
//
// Token URIs follow RFC 7512. The attributes serial, token, manufacturer, model and slot-id are
// separated by semicolons, and must match exactly one of the tokens that [Tokens] lists. A token
// reports its own capabilities, which an enrolment record can only restrict. Besides the PIN
// sources, enrolment and timeout, the parameters are:
//
//   - module-path=FILE is the vendor's PKCS#11 module. It is required.
//   - slots=N is the maximum number of keys.
//   - initialised=yes marks a token that its owner has initialised and manages (see pkcs11.Options).
//   - environment=NAME,NAME lists the environment variables that the module reads.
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
var ErrNoHardware = errors.New("this binary was built without hardware drivers: " +
	"install the package keycustodian-hardware, or run make build-hardware")

// Open opens the device that uri identifies. The caller must close the returned token. If a software
// device does not exist, Open creates it. Without a seal-source, the device's seal secret is stored
// in a file next to the device file.
func Open(ctx context.Context, uri string) (hsm.Token, error) { return openURI(ctx, uri, nil, modeUse) }

// OpenWith is like [Open], for a host that has its own 32-byte seal secret. That secret seals a
// software device whose URI has no seal-source, so that no secret has to be stored on the data disk.
// A device that already has a seal file from Open continues to use that file.
//
// The caller remains responsible for wiping seal. When the host changes its secret, it must call
// the token's Reseal function, if that is not nil.
func OpenWith(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeUse)
}

// OpenToEnrol is like [OpenWith], but ignores the enrolment record and enables every key type that
// the device might support, so that enrol.Probe can test them.
func OpenToEnrol(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeEnrol)
}

// OpenScratch opens a scratch device, which is used to verify DKEK shares and is then erased. Like
// [OpenToEnrol], it requires no enrolment record. If a card's URI does name a record of that card,
// the key types that failed the enrolment are disabled.
func OpenScratch(ctx context.Context, uri string) (hsm.Token, error) {
	return openURI(ctx, uri, nil, modeScratch)
}

// OpenOrWait is like [OpenWith], but opens unavailable hardware lazily. It is for hosts, such as
// nodes, that can run without their device for a while, and does not block until the device appears.
// Operations on the token retry the open, and until it succeeds they fail with an error that wraps
// [hsm.ErrGone] and the cause.
//
// OpenOrWait still fails on configuration errors, such as a malformed URI or source, or an enrolment
// record of another device. The URI of a PKCS#11 token must include its serial.
func OpenOrWait(ctx context.Context, uri string, seal *hsm.Secret) (hsm.Token, error) {
	return openURI(ctx, uri, seal, modeWait)
}

// openMode determines which key types a hardware device offers, and whether it may be absent.
type openMode int

const (
	modeUse     openMode = iota // the enrolment record restricts the key types
	modeWait                    // like modeUse, but the device may be absent at first
	modeEnrol                   // all key types are enabled
	modeScratch                 // like modeEnrol, without the types that failed a card's enrolment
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

// parsePathAndQuery parses the part of a URI after the scheme. It rejects parameters that are
// repeated or not listed in known.
func parsePathAndQuery(rest string, known ...string) (path string, values map[string]string, err error) {
	if err := checkNoPIN(rest); err != nil {
		return "", nil, err
	}
	rawPath, rawQuery, _ := strings.Cut(rest, "?")
	if path, err = url.PathUnescape(rawPath); err != nil {
		return "", nil, errors.New("the path in the device URI has an invalid % escape: write a literal % as %25")
	}
	if strings.ContainsAny(path, "#\x00") {
		return "", nil, errors.New("the path in the device URI must not contain # or a NUL character")
	}

	// Escape plus signs, which ParseQuery would decode as spaces.
	query, err := url.ParseQuery(strings.ReplaceAll(rawQuery, "+", "%2B"))
	if err != nil {
		return "", nil, errors.New("device URI parameters must be name=value pairs joined by &")
	}
	values = map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		switch {
		case !slices.Contains(known, name) && query.Get(name) == "":
			// Do not quote the name: it may be a PIN, or the part of a PIN after an ampersand.
			return "", nil, fmt.Errorf("unknown parameter without a value: must be one of %s",
				strings.Join(known, ", "))
		case !slices.Contains(known, name):
			return "", nil, fmt.Errorf("unknown parameter %.40q: must be one of %s",
				secret.RedactName(name), strings.Join(known, ", "))
		case len(query[name]) > 1:
			return "", nil, fmt.Errorf("parameter %s is specified more than once", name)
		}
		values[name] = query[name][0]
	}
	return path, values, nil
}

// checkNoPIN rejects a URI that appears to contain a PIN. It searches the whole URI, because a PIN
// after a mistyped separator would become part of a path or token name, which error messages quote.
func checkNoPIN(uri string) error {
	for _, pin := range []string{"so-pin", "pin"} {
		if strings.Contains(uri, pin+"-value=") {
			return fmt.Errorf(
				"%s-value is not allowed, because URIs appear in process lists and logs: use %s-source=file:PATH",
				pin, pin)
		}
	}
	if indexMisplacedSecret(uri) >= 0 {
		return errors.New(
			"the device URI may contain a secret: parameters must follow a ? and be joined by &; " +
				"a source must specify where to read the secret, as in ?pin-source=file:PATH")
	}
	return nil
}

// newTokenWithPINs returns a token with the PIN sources from the URI parameters. Its Device is nil.
func newTokenWithPINs(values map[string]string) (token hsm.Token, err error) {
	if token.PIN, err = optionalSource(values["pin-source"], "PIN"); err != nil {
		return token, err
	}
	soPINSource := values["so-pin-source"]
	token.SOPINStored = strings.HasPrefix(soPINSource, "file:") || strings.HasPrefix(soPINSource, "credential:")
	token.SOPIN, err = optionalSource(soPINSource, "SO-PIN")
	return token, err
}
