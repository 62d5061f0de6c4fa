package api

import "strconv"

// KeySettings holds what the creator of a key chooses, besides its name and type. Signed plans contain it, so the order
// of its fields must not change.
type KeySettings struct {
	// Usage lists the permitted operations. Empty means all that the key type supports, except that
	// a signing key permits key agreement only if "derive" is listed explicitly.
	Usage []Verb `json:"usage,omitempty"`
	// Labels are user-defined metadata, by which keys can be filtered.
	Labels map[string]string `json:"labels,omitempty"`
	KeyOptions
	// Clients restricts the key to the callers with these fingerprints. Empty means every client
	// whose permissions cover the key.
	Clients []string `json:"clients,omitempty"`
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool `json:"legacy,omitempty"`
}

// KeyOptions holds the settings of a key that are single values, and that a KeySetRequest can change.
type KeyOptions struct {
	// Copies is how many devices must hold a version before it is acknowledged. In a request, zero means
	// the number in the cluster's policy. A response reports the number that applies.
	Copies int `json:"copies,omitempty"`
}

// KeyOptionsEdit changes the KeyOptions of a key. Omitted options are unchanged.
type KeyOptionsEdit struct {
	// Copies is how many devices must hold a new version. Zero means the number in the cluster's policy.
	Copies *int `json:"copies,omitempty"`
}

// EqualExceptCopies reports whether o and other differ at most in Copies, whose value in a response need not be the
// one that was requested.
func (o KeyOptions) EqualExceptCopies(other KeyOptions) bool {
	other.Copies = o.Copies
	return o == other
}

// Texts returns the text that shows each option to an approver, by the name of the option's flag.
func (o KeyOptions) Texts() map[string]string {
	copies := "as in the policy"
	if o.Copies != 0 {
		copies = strconv.Itoa(o.Copies)
	}
	return map[string]string{"copies": copies}
}
