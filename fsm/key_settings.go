package fsm

// KeySettings holds what the creator of a key chooses, besides its name and type. [Key] documents the fields.
//
// The imports embed KeySettings. Key and [KeyCreate] were released with other CBOR tags for these four fields, so they
// declare their own. The list is therefore closed, and a new setting belongs in [KeyOptions], which Policy contains.
type KeySettings struct {
	Usage  Verbs     `cbor:"3,keyasint,omitempty"`
	Labels []Label   `cbor:"4,keyasint,omitempty"`
	Policy KeyPolicy `cbor:"5,keyasint"`
	Legacy bool      `cbor:"6,keyasint,omitempty"`
}

// Settings returns the settings of the key. They share memory with k.
func (k *Key) Settings() KeySettings { return KeySettings{k.Usage, k.Labels, k.Policy, k.Legacy} }

// HasSettings reports whether any setting is specified.
func (s KeySettings) HasSettings() bool {
	return s.Usage != 0 || len(s.Labels) > 0 || !s.Policy.Equal(KeyPolicy{}) || s.Legacy
}

// KeyOptions holds the settings of a key that are single values. The commands, the ceremonies and the row of a key all
// carry it in their [KeyPolicy], whose CBOR numbers it shares: 2 is taken, so the next is 3.
//
// api.KeyOptions has the same fields, and the two are converted as a whole. The methods below use struct literals
// without field names, so that the compiler rejects one that omits an option.
type KeyOptions struct {
	// Copies is the number of devices that must hold a new version before its creation is
	// acknowledged to the caller. Zero selects the number in the cluster's [Policy].
	Copies int `cbor:"1,keyasint,omitempty"`
}

// KeyOptionsEdit describes a modification of [KeyOptions]. A nil field leaves its option unchanged.
type KeyOptionsEdit struct {
	Copies *int
}

// Edited returns the options that result from applying edit to o.
func (o KeyOptions) Edited(edit KeyOptionsEdit) KeyOptions {
	return KeyOptions{
		valueOr(edit.Copies, o.Copies),
	}
}

// EditTo returns the smallest edit that turns o into target.
func (o KeyOptions) EditTo(target KeyOptions) KeyOptionsEdit {
	return KeyOptionsEdit{
		newIfChanged(o.Copies, target.Copies),
	}
}

// RestrictedBy returns o, changed so that it permits nothing that other forbids. [Merge] uses it, so that the restore
// of an older backup does not lift a restriction.
func (o KeyOptions) RestrictedBy(other KeyOptions) KeyOptions {
	return KeyOptions{
		o.Copies, // does not restrict the use of the key
	}
}

// MinVersion returns the lowest command version that supports the options that are set.
func (o KeyOptions) MinVersion() uint64 { return 1 }

// validate checks that each option is within its limits.
func (o KeyOptions) validate() *Error {
	if o.Copies < 0 || o.Copies > MaxVoters {
		return refuse(BadRequest, "copies is %d, but must be between 1 and %d", o.Copies, MaxVoters)
	}
	return nil
}

// auditAttrs returns an attribute for each option that is set, under its name in the API. An option that is zero must
// have none, because the records of released commands must not change.
func (o KeyOptions) auditAttrs() auditAttrs {
	return newAttrs("copies", valueIf(o.Copies != 0, formatInt(o.Copies)))
}

func valueOr[T any](pointer *T, fallback T) T {
	if pointer == nil {
		return fallback
	}
	return *pointer
}

func newIfChanged[T comparable](old, next T) *T {
	if old == next {
		return nil
	}
	return &next
}
