package e2e

import (
	"crypto/sha3"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

// Values that differ between runs are handled in one of two ways. Paths, addresses, IDs and keys are replaced with
// examples, and then compared. Times, durations, log indexes and the choice of a node remain plausible values, and
// comparisonKey ignores them.

// exampleTime is when the commands of the manual appear to run.
var exampleTime = time.Date(2027, 1, 3, 9, 30, 0, 0, time.UTC)

// placeNames maps the address of each place's node to the name of the place.
var placeNames sync.Map

// examples replaces the values in the output of one test with those that a page shows.
type examples struct {
	typed string            // the page's commands; values that occur there are constants
	seeds map[string]string // by the start of a random value: the seed of its replacement
	ports []string          // the loopback addresses that belong to no place, in order of appearance
	now   func() time.Time
}

func newExamples(content string) *examples {
	commands := regexp.MustCompile("(?ms)^ *```sh\n.*?```").FindAllString(content, -1)
	return &examples{typed: strings.Join(commands, ""), seeds: map[string]string{}, now: time.Now}
}

var (
	tempDir = regexp.QuoteMeta(strings.TrimSuffix(os.TempDir(), "/"))
	// pagePaths reverses place.substitutions. The patterns are applied in order.
	pagePaths = []struct {
		pattern *regexp.Regexp
		path    string
	}{
		{regexp.MustCompile(tempDir + `/s\d+/tutorial\b`), "/tmp/tutorial"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/etc\b`), "/etc/keycustodian"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/units\b`), "/etc/systemd/system"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/usb\b`), "/media/usb"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/run\b`), "/run/keycustodian"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/backups\b`), "/var/backups/keycustodian"},
		{regexp.MustCompile(tempDir + `/s\d+/[\w-]+/data\b`), "/var/lib/keycustodian"},
		{regexp.MustCompile(tempDir + `/s\d+/([\w-]+)`), "/home/$1"},
		{regexp.MustCompile(tempDir + `/Test[^/\s]*\d/\d{3}\b`), "/tmp/example"}, // t.TempDir
	}
	loopbackAddress = regexp.MustCompile(`\b127\.0\.0\.1:\d{5}\b`)
	// machineName matches the names of the manual's machines, whose addresses are 10.0.0.1 for a, and so on.
	machineName = regexp.MustCompile(`^(?:node-)?([a-i])$`)
)

// replaceLocations replaces temporary paths and loopback addresses.
func (e *examples) replaceLocations(text string) string {
	for _, p := range pagePaths {
		text = p.pattern.ReplaceAllString(text, p.path)
	}
	return loopbackAddress.ReplaceAllStringFunc(text, func(address string) string {
		name, _ := placeNames.Load(address)
		if machine := machineName.FindStringSubmatch(fmt.Sprint(name)); machine != nil {
			return fmt.Sprintf("10.0.0.%d:7400", machine[1][0]-'a'+1)
		}
		if strings.Contains(e.typed, address) {
			return address
		}
		if !slices.Contains(e.ports, address) {
			e.ports = append(e.ports, address)
		}
		return fmt.Sprintf("127.0.0.1:%d", 40001+slices.Index(e.ports, address))
	})
}

const (
	lowerHex     = "0123456789abcdef"
	upperHex     = "0123456789ABCDEF"
	alphanumeric = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
	base32       = "abcdefghijklmnopqrstuvwxyz234567"
	bech32       = "023456789acdefghjklmnpqrstuvwxyz"

	pemBody      = `-----\n((?: *[A-Za-z0-9+/=]+\n)+) *-----END`
	encodedValue = `(?:\bkc[a-z]+1\.|\bSHA256:|\bvault:v\d+:|\bssh-ed25519 )([\w+/.-]{16,}[\w+/-]=*)`
)

var (
	// randomValue matches a random value in exactly one group. The groups correspond to randomAlphabets.
	randomValue = regexp.MustCompile(strings.Join([]string{
		pemBody,
		`\bkcnode1\.[\w-]+\.([a-z0-9]{16,})`,
		encodedValue, // tokens, ciphertexts, and SSH keys and their fingerprints
		`\bage1([a-z0-9]{50,})`,
		`\bKCS([0-9A-F]{10})\b`, // the serial number of a software device
		`\b([0-9A-F]{16})\b`,    // a KCV
		`\b([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|(?:[0-9a-f]{2}:){7,}[0-9a-f]{2})\b`,
		`\b([0-9A-F]{17,}|(?:[0-9A-F]{2}:){7,}[0-9A-F]{2})\b`,
	}, "|"))
	randomAlphabets = []string{alphanumeric, base32, alphanumeric, bech32, upperHex, upperHex, lowerHex, upperHex}
	// base64Word also matches long paths, which isBase64 rejects.
	base64Word = regexp.MustCompile(`[\w+/-]{40,}=*`)
	// decimal matches a number, unless it has the length of an abbreviated ID or a KCV, which may have no letters.
	decimal = regexp.MustCompile(`^(?:\d{9,11}|\d{13,15}|\d{17,20})$`)
)

func isBase64(word string) bool {
	return len(regexp.MustCompile(`[A-Z]`).FindAllString(word, -1)) >= 4 && strings.ContainsAny(word, "ghijklmnopqrstuvwxyz")
}

// replaceValues replaces the times and random values in the text of a fence. The layout does not change, because every
// replacement has the length of its original.
//
// A random value gets the same replacement throughout the page, also where it is abbreviated. The replacement derives
// from the fence that shows the value first, so a change to one fence does not alter unrelated values in others.
func (e *examples) replaceValues(fence, text string) string {
	count := 0
	replace := func(value, alphabet string) string {
		if strings.Contains(e.typed, value) || (alphabet == lowerHex && decimal.MatchString(value)) {
			return value
		}
		key := value
		if alphabet == lowerHex || alphabet == upperHex {
			key = strings.ToLower(strings.ReplaceAll(value, ":", ""))[:8]
		}
		if e.seeds[key] == "" {
			count++
			e.seeds[key] = fmt.Sprint(fence, " ", count)
		}
		return exampleValue(e.seeds[key], value, alphabet)
	}
	replaceBase64 := func(text string) string {
		return base64Word.ReplaceAllStringFunc(text, func(word string) string {
			if !isBase64(word) {
				return word
			}
			return replace(word, alphanumeric)
		})
	}

	text = e.shiftTimes(text)
	var out strings.Builder
	done := 0
	for _, at := range randomValue.FindAllStringSubmatchIndex(text, -1) {
		for i, alphabet := range randomAlphabets {
			if start, end := at[2*i+2], at[2*i+3]; start >= 0 {
				out.WriteString(replaceBase64(text[done:start]))
				out.WriteString(replace(text[start:end], alphabet))
				done = end
			}
		}
	}
	return out.String() + replaceBase64(text[done:])
}

// exampleValue returns characters of the alphabet that depend only on the seed, in the format of the original.
func exampleValue(seed, original, alphabet string) string {
	separators := "\n =:-"
	if alphabet == alphanumeric {
		separators = "\n =" // a hyphen is a digit of base64url
	}
	random, value := sha3.SumSHAKE128([]byte(seed), len(original)), []byte(original)
	for i, c := range value {
		if !strings.ContainsRune(separators, rune(c)) {
			value[i], random = alphabet[int(random[0])%len(alphabet)], random[1:]
		}
	}
	return string(value)
}

// timeFormats lists the formats of times, each before those that match a part of it. A fraction of a second is not
// part of the layouts.
var timeFormats = []struct{ pattern, layout string }{
	{`\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d`, "2006-01-02T15:04:05"},
	{`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d`, time.DateTime},
	{`\d{4}-\d\d-\d\d \d\d:\d\d`, "2006-01-02 15:04"},
	{`\d{4}-\d\d-\d\d`, time.DateOnly},
	{`\d{8}T\d{6}`, "20060102T150405"},
	{`[A-Z][a-z]{2} [ \d]?\d \d\d:\d\d:\d\d \d{4}`, "Jan _2 15:04:05 2006"}, // OpenSSL
	{`\d\d:\d\d UTC`, "15:04 UTC"},
}

var anyTime = func() *regexp.Regexp {
	var patterns []string
	for _, f := range timeFormats {
		patterns = append(patterns, f.pattern)
	}
	return regexp.MustCompile(`\b(` + strings.Join(patterns, "|") + `)(\.\d+)?`)
}()

// shiftTimes moves each time as if it were now exampleTime. The distance from now is rounded up to five minutes, so
// whatever the test has just done happens at exampleTime, and an expiry remains in the future.
func (e *examples) shiftTimes(text string) string {
	const step = 5 * time.Minute
	now := e.now().UTC()
	return anyTime.ReplaceAllStringFunc(text, func(match string) string {
		if strings.Contains(e.typed, match) {
			return match
		}
		value, fraction, hasFraction := strings.Cut(match, ".")
		for _, f := range timeFormats {
			at, err := time.Parse(f.layout, value)
			if err != nil {
				continue
			}
			// Truncate now like the value, which may have no date or no time of day.
			reference, _ := time.Parse(f.layout, now.Format(f.layout))
			distance := (at.Sub(reference) + step/2 - time.Second).Round(step)
			value = exampleTime.Add(distance).Format(f.layout)
			break
		}
		if hasFraction {
			value += "." + strings.Repeat("0", len(fraction))
		}
		return value
	})
}

const (
	nodeName = `(?:(?:node|new)-\w|[a-f])\b`
	duration = `\d+(?:\.\d+)? (?:ms|seconds?|minutes?|hours?|days?)\b`
)

var (
	nodeList = regexp.MustCompile(`\b` + nodeName + `(?:, ` + nodeName + `)+`)
	// ignored lists what comparisonKey replaces, in order.
	ignored = []struct {
		pattern *regexp.Regexp
		with    string
	}{
		{regexp.MustCompile(`(?:\d{4}-\d\d-\d\d )?\d\d:\d\d UTC`), "TIME"}, // has a date only if that is not today
		{anyTime, "TIME"},
		{regexp.MustCompile(`\b` + duration + `(?: ` + duration + `)*`), "DURATION"},
		{regexp.MustCompile(`\b(?:\d+(?:\.\d+)?(?:h|ms|m|s|µs|ns))+\b`), "DURATION"},
		{regexp.MustCompile(`\b(index|entry|term)("?[:=]? ?)\d+\b`), "$1${2}N"},
		// the node that responded or leads, and those that have loaded a key
		{regexp.MustCompile(`(TIME(?:Z| UTC)? (?:by|at)|answered by|opened by|assembled at|\(\w+, at) ` + nodeName), "$1 NODE"},
		{regexp.MustCompile(`\benabled, on ` + nodeName + `(?:, ` + nodeName + `)*`), "enabled, on NODES"},
		{regexp.MustCompile(`(:\d+) leader\b`), "$1 voter"},
		{regexp.MustCompile(`\bleader (?:was )?` + nodeName), "leader NODE"},
		{regexp.MustCompile(`\b127\.0\.0\.1:400\d\d\b`), "ADDRESS"},
		// A command polls the approvals, so it can miss a count.
		{regexp.MustCompile(`(?: ?waiting for approvals, \d+ (of \d+, expires in DURATION; [^:]+: [a-z ]+ \w+))+`), " $1"},
		{regexp.MustCompile(`(?:^| )[\w-]+: success\b`), ""}, // see finalProgress
	}
)

// comparisonKey returns a string that is equal for two texts of a fence if they differ only in ways that two runs can.
// It ignores the layout and the omissions, the values in ignored, the order within a list of nodes, and the length of
// encoded values. It also ignores every match of the patterns in varying, which see the text as words with one space
// between them.
func comparisonKey(text string, varying []string) string {
	text = regexp.MustCompile(pemBody).ReplaceAllString(text, "----- PEM -----END")
	words := slices.DeleteFunc(strings.Fields(text), func(word string) bool { return word == omission })
	text = strings.Join(words, " ")
	for _, pattern := range varying {
		text = regexp.MustCompile(pattern).ReplaceAllString(text, "VARYING")
	}
	text = regexp.MustCompile(encodedValue).ReplaceAllStringFunc(text, func(value string) string { return value[:6] })
	text = base64Word.ReplaceAllStringFunc(text, func(word string) string {
		if isBase64(word) {
			return "BASE64"
		}
		return word
	})
	// An abbreviated ID without letters is mistaken for a KCV, and so replaced in upper case.
	text = regexp.MustCompile(`\b[0-9A-F]{16}\b`).ReplaceAllStringFunc(text, strings.ToLower)
	for _, i := range ignored {
		text = i.pattern.ReplaceAllString(text, i.with)
	}
	return nodeList.ReplaceAllStringFunc(strings.TrimSpace(text), func(list string) string {
		return strings.Join(slices.Sorted(strings.SplitSeq(list, ", ")), ", ")
	})
}
