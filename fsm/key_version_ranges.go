package fsm

import (
	"slices"
	"strconv"
	"strings"
)

const (
	// versionRangesSince is the first command version that supports [VersionRanges].
	versionRangesSince = 11

	// maxVersionRangesLen is the maximum length of a VersionRanges string, in bytes.
	maxVersionRangesLen = 256
)

// VersionRanges selects several versions of a key for [KeyDelete] or [KeyUndelete]. It is a
// comma-separated list of version numbers and inclusive ranges, such as "1-40" or "1-3,5,8-40". The
// numbers must be positive, and the elements must ascend without overlapping.
//
// In a command, the empty string means that the command selects versions by its Version field.
type VersionRanges string

// CutVersionRanges splits a reference of the form "name@ranges" into its two parts, without
// validating the ranges. If ref has the form "name" or "name@number", it returns ref unchanged and
// empty ranges.
func CutVersionRanges(ref string) (string, VersionRanges) {
	if name, ranges, _ := strings.Cut(ref, "@"); strings.ContainsAny(ranges, "-,") {
		return name, VersionRanges(ranges)
	}
	return ref, ""
}

// FormatVersionRanges formats ascending version numbers, merging consecutive ones into ranges. For
// example, 1, 2, 3 and 5 become "1-3,5".
func FormatVersionRanges(numbers []uint64) VersionRanges {
	var parts []string
	start := 0 // index of the first number of the current range
	for i, n := range numbers {
		if i+1 < len(numbers) && numbers[i+1] == n+1 {
			continue // the range extends to the next number
		}
		if start == i {
			parts = append(parts, formatInt(n))
		} else {
			parts = append(parts, formatInt(numbers[start])+"-"+formatInt(n))
		}
		start = i + 1
	}
	return VersionRanges(strings.Join(parts, ","))
}

// versionInterval is an inclusive range of version numbers.
type versionInterval struct {
	first, last uint64
}

// parse returns the ranges in r, treating a single number as a range of length one. An empty r is
// malformed, so a successful call returns at least one range.
func (r VersionRanges) parse() ([]versionInterval, *Error) {
	if len(r) > maxVersionRangesLen {
		return nil, refuse(BadRequest,
			"the list of versions is longer than %d characters: specify fewer versions at a time", maxVersionRangesLen)
	}

	var ranges []versionInterval
	var previousLast uint64
	for part := range strings.SplitSeq(string(r), ",") {
		firstText, lastText, isRange := strings.Cut(part, "-")
		if !isRange {
			lastText = firstText
		}
		first, firstErr := strconv.ParseUint(firstText, 10, 32)
		last, lastErr := strconv.ParseUint(lastText, 10, 32)
		ascending := previousLast < first && first <= last
		if firstErr != nil || lastErr != nil || !ascending {
			return nil, refuse(BadRequest,
				"invalid versions %.40q: must be ascending numbers of at least 1, such as 1-40 or 1-3,7", r)
		}
		ranges = append(ranges, versionInterval{first: first, last: last})
		previousLast = last
	}
	return ranges, nil
}

// Has reports whether r is well formed and includes version number n.
func (r VersionRanges) Has(n uint64) bool {
	ranges, _ := r.parse()
	return slices.ContainsFunc(ranges, func(interval versionInterval) bool {
		return interval.first <= n && n <= interval.last
	})
}

// CheckBelow checks that r is well formed, and that all its numbers are lower than newest, the
// number of the key's newest version.
func (r VersionRanges) CheckBelow(newest uint64) *Error {
	ranges, err := r.parse()
	if err != nil {
		return err
	}
	if ranges[len(ranges)-1].last >= newest {
		return refuse(WrongState, "a range must end before the newest version, which is %d: "+
			"specify a shorter range, or delete that version separately", newest)
	}
	return nil
}

// minVersion returns the lowest command version that supports a command containing r.
func (r VersionRanges) minVersion() uint64 {
	if r != "" {
		return versionRangesSince
	}
	return 1
}

// formatRef formats the versions of the named key that a command selects, either by r or by version
// number n. The result is "name@ranges" or "name@n", or just the name if r is empty and n is 0.
func (r VersionRanges) formatRef(name string, n uint64) string {
	ref := versionName(name, n)
	if r != "" {
		ref += "@" + string(r)
	}
	return ref
}

// checkRangesDeletable checks that every number in r belongs to an existing version of key other
// than the newest. It accepts an empty r.
//
// Version numbers can have gaps. An unused number is refused because a rotation or import could assign it after
// the deletion was approved. The command would then delete a version that no approver has seen.
func (t *txn) checkRangesDeletable(key *Key, r VersionRanges) *Error {
	if r == "" {
		return nil
	}
	if err := r.CheckBelow(key.Newest); err != nil {
		return err
	}

	ranges, _ := r.parse() // CheckBelow has validated r
	for _, interval := range ranges {
		for n := interval.first; n <= interval.last; n++ {
			if _, ok := t.Version(key.ID, n); !ok {
				return refuse(NotFound, "key version %s does not exist: leave it out of the range",
					versionName(key.Name, n))
			}
		}
	}
	return nil
}

// updateVersionRanges calls update on a copy of each selected version of key, and stores the copies
// for which update returns true. If r is not empty, it selects the versions, and n must be 0.
// Otherwise n selects one version, or all versions if n is 0.
//
// It is an error if update returns true for no version. If r is not empty, the message then includes
// wantState, which describes the versions that update accepts, such as "pending deletion".
func (t *txn) updateVersionRanges(
	key *Key, n uint64, r VersionRanges, wantState string, update func(*Version) bool,
) *Error {
	if r == "" {
		_, err := t.updateVersions(key, n, update)
		return err
	}
	if n != 0 {
		return refuse(BadRequest, "specify either one version or ranges of versions, not both")
	}

	updateIfSelected := func(version *Version) bool {
		if !r.Has(version.N) {
			return false
		}
		return update(version)
	}
	if _, err := t.updateVersions(key, allKeyVersions, updateIfSelected); err != nil {
		return refuse(WrongState, "no version of %s is %s", r.formatRef(key.Name, allKeyVersions), wantState)
	}
	return nil
}
