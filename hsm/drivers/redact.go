package drivers

import (
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// publicParameters lists the parameters whose values are names or paths, and are safe to print.
var publicParameters = []string{
	"memory", "enrolment", "serial", "token", "manufacturer", "model", "object", "id", "slot-id", "type",
	"library-manufacturer", "library-description", "library-version", "slot-manufacturer", "slot-description",
	"module-name", "module-path", "environment", "initialised",
}

// numericParameters lists the parameters whose values are printed if they consist of digits.
var numericParameters = []string{"slots", "max-command", "max-answer"}

// sourceParameters lists the parameters whose value is a source: a place from which to read a
// secret, such as file:PATH. Users may enter the secret itself by mistake.
var sourceParameters = []string{"seal-source", "pin-source", "so-pin-source"}

// sourcePattern matches a source parameter anywhere in a URI. Its group matches only if the value
// starts like a valid source.
var sourcePattern = regexp.MustCompile(`(?:so-pin|pin|seal)-source=(file:|credential:|fd:|prompt)?`)

// indexMisplacedSecret returns the index of a probable secret in uri, or -1 if there is none. It looks
// for a source parameter that follows the wrong separator and whose value is not a source, as in
// "soft:/device;pin-source=123456".
func indexMisplacedSecret(uri string) int {
	for _, match := range sourcePattern.FindAllStringSubmatchIndex(uri, -1) {
		start, end, isSource := match[0], match[1], match[2] >= 0
		// A correctly placed parameter directly follows the "?" or an "&" in the query. redactPart handles those.
		_, queryBefore, inQuery := strings.Cut(uri[:start], "?")
		followsSeparator := inQuery && (queryBefore == "" || strings.HasSuffix(queryBefore, "&"))
		if !followsSeparator && !isSource {
			return end
		}
	}
	return -1
}

// Redact returns uri in a form that is safe to print. It replaces every value that could be a secret,
// even one that was typed in the wrong place. That includes the text after "file:" if neither that
// file nor the first directory in its path exists.
func Redact(uri string) string {
	if at := indexMisplacedSecret(uri); at >= 0 {
		uri = uri[:at] + secret.Redacted
	}

	// The first part starts with the scheme. A file path follows for a software device, and an
	// attribute such as serial=X for hardware. Without a scheme, the part is treated as a path.
	part, separator, rest := cutAtSeparator(uri)
	scheme := part[:strings.Index(part, ":")+1] // includes the colon; empty if there is none
	isPath := scheme == "" || devicekind.OfURI(scheme).Software

	var out strings.Builder
	out.WriteString(scheme + redactPart(part[len(scheme):], isPath) + separator)
	for rest != "" {
		part, separator, rest = cutAtSeparator(rest)
		out.WriteString(redactPart(part, false) + separator)
	}
	return out.String()
}

// cutAtSeparator splits text around its first URI separator. If there is none, part is all of text.
func cutAtSeparator(text string) (part, separator, rest string) {
	if i := strings.IndexAny(text, "?&;"); i >= 0 {
		return text[:i], text[i : i+1], text[i+1:]
	}
	return text, "", ""
}

// redactPart redacts the text between two separators of a URI. isPath is true if the text is in
// the position of a file path.
func redactPart(part string, isPath bool) string {
	if before, _, found := strings.Cut(part, "pin-value="); found {
		return before + "pin-value=" + secret.Redacted
	}
	name, value, hasValue := strings.Cut(part, "=")
	switch {
	case part == "" || slices.Contains(publicParameters, name):
		return part
	case isPath && (!hasValue || strings.ContainsAny(name, "/.")): // a path, which may contain =
		return part
	case !hasValue: // possibly a bare PIN
		return secret.Redacted
	case slices.Contains(sourceParameters, name):
		return name + "=" + redactSource(value)
	case slices.Contains(numericParameters, name) && strings.Trim(value, "0123456789") == "",
		name == "chains" && value == "yes",
		name == "timeout" && isDuration(value):
		return part // the value has the form that the parameter requires
	}
	return secret.RedactName(name) + "=" + secret.Redacted
}

func redactSource(escaped string) string {
	source, err := url.PathUnescape(escaped)
	if err != nil {
		return secret.Redacted
	}
	if redacted := secret.RedactSource(source); redacted != source {
		return redacted
	}
	return escaped
}

// isDuration reports whether value is a valid duration that does not consist only of digits.
func isDuration(value string) bool {
	_, err := time.ParseDuration(value)
	return err == nil && strings.Trim(value, "0123456789") != ""
}
