package personfile

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// The written form of an escrow key is age's own encoding, Bech32, split into groups. The last six characters are a
// checksum, which detects any four wrong characters. Without the white space, age itself reads the key.
const (
	escrowKeyPrefix = "AGE-SECRET-KEY-1"
	escrowKeyLen    = 58 // the characters after the prefix
	bech32Alphabet  = "QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L"

	groupLen      = 5
	groupsPerLine = 4
)

// FormatEscrowKey returns the key as indented lines for a person to write down. [ParseEscrowKeys] accepts them.
func FormatEscrowKey(key *age.X25519Identity) string {
	text := "  " + escrowKeyPrefix + "\n"
	body := []byte(strings.TrimPrefix(key.String(), escrowKeyPrefix))
	for line := range slices.Chunk(body, groupLen*groupsPerLine) {
		text += " "
		for group := range slices.Chunk(line, groupLen) {
			text += " " + string(group)
		}
		text += "\n"
	}
	return text
}

// ParseEscrowKeys parses X25519 age keys. Each starts on a new line, may be in either case, and may contain white space
// and line breaks. Other lines are skipped, including keys of other types, but it is an error if there is no X25519 key
// or a malformed one. Errors never quote the text, since it is secret.
func ParseEscrowKeys(text string) (found []*age.X25519Identity, err error) {
	noKeyErr := errors.New("the file contains no age key (AGE-SECRET-KEY-1...)")
	var lines []string
	for line := range strings.Lines(string(textfile.TrimLines([]byte(text)))) {
		lines = append(lines, strings.ToUpper(strings.Join(strings.Fields(line), "")))
	}
	for i, line := range lines {
		body, isKey := strings.CutPrefix(joinKeyLines(lines[i:]), escrowKeyPrefix)
		switch {
		case isKey:
			identity, err := age.ParseX25519Identity(escrowKeyPrefix + body)
			if err != nil {
				return nil, fmt.Errorf("line %d: invalid age key: %s", i+1, describeTypo([]rune(body)))
			}
			found = append(found, identity)
		case strings.HasPrefix(line, "AGE-PLUGIN-"), strings.HasPrefix(line, "AGE-SECRET-KEY-PQ-1"):
			noKeyErr = fmt.Errorf("line %d: unsupported type of age key: "+
				"an escrow key must begin with AGE-SECRET-KEY-1", i+1)
		case strings.HasPrefix(line, "-----BEGIN"):
			noKeyErr = fmt.Errorf("line %d: this is a PEM file, not an age key (AGE-SECRET-KEY-1...)", i+1)
		}
	}
	if len(found) == 0 {
		return nil, noKeyErr
	}
	return found, nil
}

// joinKeyLines returns the first line. If that may be the start of a key, it appends the following lines up to the
// length of a key, a comment or the next key.
func joinKeyLines(lines []string) string {
	key := lines[0]
	if !strings.HasPrefix(key, escrowKeyPrefix[:1]) {
		return key
	}
	for _, line := range lines[1:] {
		isComplete := len(key) >= len(escrowKeyPrefix)+escrowKeyLen
		if isComplete || strings.HasPrefix(line, "#") || strings.HasPrefix(line, escrowKeyPrefix) {
			break
		}
		key += line
	}
	return key
}

// describeTypo explains why body, the part of a key after the prefix, is invalid. It locates a single mistake by
// trying every correction against the checksum. It does not return the corrected key, because after several mistakes a
// correction can match by chance.
func describeTypo(body []rune) string {
	if len(body) != escrowKeyLen {
		return fmt.Sprintf("it has %d characters after %s, but must have %d", len(body), escrowKeyPrefix, escrowKeyLen)
	}
	position := func(i int) string { return fmt.Sprintf("character %d of group %d", i%groupLen+1, i/groupLen+1) }
	if i := slices.IndexFunc(body, func(c rune) bool { return !strings.ContainsRune(bech32Alphabet, c) }); i >= 0 {
		return position(i) + " is wrong: a key has only letters and digits, and no B, I, O or 1"
	}
	isValidWith := func(i int, replacement ...rune) bool {
		corrected := slices.Clone(body)
		copy(corrected[i:], replacement)
		_, err := age.ParseX25519Identity(escrowKeyPrefix + string(corrected))
		return err == nil
	}
	for i := range body {
		if strings.ContainsFunc(bech32Alphabet, func(c rune) bool { return isValidWith(i, c) }) {
			return position(i) + " is wrong"
		}
		if i+1 < len(body) && isValidWith(i, body[i+1], body[i]) {
			return position(i) + " is swapped with the next one"
		}
	}
	return "several characters are wrong"
}
