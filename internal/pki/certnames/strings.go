package certnames

import (
	"unicode/utf16"
	"unicode/utf8"

	"golang.org/x/crypto/cryptobyte/asn1"
)

// These are the ASN.1 string types for which package cryptobyte/asn1 has no constant.
const (
	numericString   asn1.Tag = 18
	videotexString  asn1.Tag = 21
	graphicString   asn1.Tag = 25
	visibleString   asn1.Tag = 26
	universalString asn1.Tag = 28
	bmpString       asn1.Tag = 30
)

// DecodeString returns the text in the content of an ASN.1 string of any type. ok is false if tag is not that of a
// string, or if content is not a sequence of whole characters.
//
// The text may contain control characters, so the caller must escape it for display. Characters that the type forbids
// are accepted, because old CAs put _ and @ into a PrintableString. Unlike encoding/asn1, DecodeString does not remove
// a trailing NUL, which a reviewer must see.
func DecodeString(tag asn1.Tag, content []byte) (text string, ok bool) {
	var width int // bytes per character
	switch tag {
	case asn1.UTF8String:
		return string(content), utf8.Valid(content)
	case asn1.PrintableString, asn1.IA5String, asn1.T61String, asn1.GeneralString,
		numericString, videotexString, graphicString, visibleString:
		width = 1 // Latin-1, as in OpenSSL
	case bmpString:
		width = 2
	case universalString:
		width = 4
	default:
		return "", false
	}

	var runes []rune
	for ; len(content) >= width; content = content[width:] {
		var r rune
		for _, b := range content[:width] {
			r = r<<8 | rune(b)
		}
		// A BMPString has no surrogate pairs according to X.680, but Windows writes UTF-16.
		if last := len(runes) - 1; tag == bmpString && last >= 0 && utf16.DecodeRune(runes[last], r) != utf8.RuneError {
			runes[last] = utf16.DecodeRune(runes[last], r)
			continue
		}
		runes = append(runes, r)
	}
	for _, r := range runes {
		if !utf8.ValidRune(r) {
			return "", false
		}
	}
	return string(runes), len(content) == 0
}
