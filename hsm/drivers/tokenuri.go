package drivers

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// ModuleOf returns the path of the PKCS#11 module in a URI, or "" if there is none or the URI
// is malformed.
func ModuleOf(uri string) string {
	rest, found := strings.CutPrefix(uri, "pkcs11:")
	if !found {
		return ""
	}
	options, _, err := parseToken(rest)
	if err != nil {
		return ""
	}
	return options.Module
}

// TokenURI returns the URI of a token with this serial and module. pin and soPIN are the
// sources of its PINs, and may be empty.
func TokenURI(serial, module, pin, soPIN string) string {
	uri := "pkcs11:serial=" + escape(serial) + "?module-path=" + escape(module)
	if pin != "" {
		uri += "&pin-source=" + escape(pin)
	}
	if soPIN != "" {
		uri += "&so-pin-source=" + escape(soPIN)
	}
	return uri
}

// escape percent-encodes a value for use in the path or the query of a PKCS#11 URI.
func escape(value string) string {
	var out strings.Builder
	for _, b := range []byte(value) {
		// needsEscape permits these four characters in a URI, but they can have a special meaning there.
		if needsEscape(rune(b)) || strings.IndexByte("%&?|", b) >= 0 {
			fmt.Fprintf(&out, "%%%02X", b)
			continue
		}
		out.WriteByte(b)
	}
	return out.String()
}

// parseToken parses a PKCS#11 URI (RFC 7512) without its scheme. It accepts only the attributes that
// identify a token, and the parameters of this package. values holds the parameters, which follow the "?".
func parseToken(rest string) (o pkcs11.Options, values map[string]string, err error) {
	if err := checkNoPIN(rest); err != nil {
		return o, nil, err
	}
	path, query, _ := strings.Cut(rest, "?")
	attributes, err := parseAttributes(trimNULPadding(path), ";", "serial", "token", "manufacturer", "model", "slot-id")
	if err != nil {
		return o, nil, err
	}
	values, err = parseAttributes(query, "&",
		"module-path", "pin-source", "so-pin-source", "timeout", "slots", "enrolment", "environment", "initialised")
	if err != nil {
		return o, nil, err
	}

	o = pkcs11.Options{
		Module: values["module-path"], Serial: attributes["serial"], Token: attributes["token"],
		Manufacturer: attributes["manufacturer"], Model: attributes["model"],
	}
	if o.Module == "" {
		return o, nil, errors.New("a PKCS#11 URI requires the path of the vendor's module, " +
			"as in pkcs11:serial=0123456789abcdef?module-path=/usr/lib/softhsm/libsofthsm2.so")
	}
	if o.Serial != "" {
		o.Token = "" // ignore the label, which changes when the token is initialised
	}
	if text, found := attributes["slot-id"]; found {
		id, err := strconv.ParseUint(text, 10, strconv.IntSize)
		if err != nil {
			return o, nil, errors.New("attribute slot-id must be a number")
		}
		slot := uint(id)
		o.SlotID = &slot
	}

	// These parameters are specific to this package:
	//   - slots limits the number of keys in the token, and is unrelated to slot-id.
	//   - initialised marks a token that its owner has set up with the vendor's tool, and that must not be wiped.
	//   - environment names additional environment variables to pass to the module.
	if text, found := values["slots"]; found {
		if o.Slots, err = strconv.Atoi(text); err != nil || o.Slots < 1 || o.Slots > pkcs11.MaxSlots {
			return o, nil, fmt.Errorf("parameter slots must be a number from 1 to %d", pkcs11.MaxSlots)
		}
	}
	if text, found := values["initialised"]; found {
		if text != "yes" {
			return o, nil, errors.New(
				"parameter initialised must be yes (the token is initialised and managed by its owner) or be omitted")
		}
		o.Initialised = true
	}
	if text, found := values["environment"]; found {
		if o.Environment = strings.Split(text, ","); slices.ContainsFunc(o.Environment, isInvalidEnvName) {
			return o, nil, errors.New("parameter environment must be a comma-separated list of variable names")
		}
	}
	o.Timeout, err = parseTimeout(values)
	return o, values, err
}

// trimNULPadding removes trailing %00 escapes from each attribute. Some tokens pad their names with
// NUL bytes instead of spaces, and other programs include that padding in the URIs that they print.
func trimNULPadding(path string) string {
	parts := strings.Split(path, ";")
	for i := range parts {
		for strings.HasSuffix(parts[i], "%00") {
			parts[i] = strings.TrimSuffix(parts[i], "%00")
		}
	}
	return strings.Join(parts, ";")
}

func isInvalidEnvName(name string) bool {
	return name == "" || strings.ContainsFunc(name, func(r rune) bool {
		return !(isASCIIAlphanumeric(r) || r == '_')
	})
}

// unescapedPunctuation lists the punctuation that may appear unescaped in a PKCS#11 URI.
const unescapedPunctuation = "-._~:[]@!$'()*+,=&/?|"

// parseAttributes parses name=value pairs. It rejects unknown or repeated names and empty values.
// Unlike url.ParseQuery, it does not decode a plus sign as a space.
func parseAttributes(text, separator string, known ...string) (map[string]string, error) {
	values := map[string]string{}
	if text == "" {
		return values, nil
	}
	for part := range strings.SplitSeq(text, separator) {
		name, raw, found := strings.Cut(part, "=")
		switch {
		case !found:
			return nil, fmt.Errorf("URI attributes must be name=value pairs (valid names: %s), joined by %s",
				strings.Join(known, ", "), separator)
		case !slices.Contains(known, name):
			return nil, fmt.Errorf("unknown attribute %.40q: use one of %s",
				secret.RedactName(name), strings.Join(known, ", "))
		}
		if _, twice := values[name]; twice {
			return nil, fmt.Errorf("attribute %s is specified more than once", name)
		}
		value, err := url.PathUnescape(raw)
		if err != nil || value == "" || strings.ContainsRune(value, 0) || strings.ContainsFunc(raw, needsEscape) {
			return nil, fmt.Errorf("attribute %s is empty or has an invalid character: "+
				"percent-encode special characters (a space is %%20)", name)
		}
		values[name] = value
	}
	return values, nil
}

func needsEscape(r rune) bool {
	return !(isASCIIAlphanumeric(r) || r == '%' || strings.ContainsRune(unescapedPunctuation, r))
}

func isASCIIAlphanumeric(r rune) bool {
	return (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z') || (r >= '0' && r <= '9')
}

// Bounds of the timeout parameter.
const (
	minTimeout = time.Second
	maxTimeout = time.Hour
)

// parseTimeout returns the timeout for one exchange with a device. If the parameter is absent, it
// returns 0, which selects the driver's default.
func parseTimeout(values map[string]string) (time.Duration, error) {
	text, found := values["timeout"]
	if !found {
		return 0, nil
	}
	timeout, err := time.ParseDuration(text)
	if err != nil || timeout < minTimeout || timeout > maxTimeout {
		return 0, fmt.Errorf("parameter timeout must be a duration from %v to %v, as in 30s",
			words.Duration(minTimeout), words.Duration(maxTimeout))
	}
	return timeout, nil
}
