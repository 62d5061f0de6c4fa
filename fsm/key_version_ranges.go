package fsm

import (
	"slices"
	"strconv"
	"strings"
)

const (
	// VersionRangesSince is the first command version that has [VersionRanges].
	VersionRangesSince  = 11
	maxVersionRangesLen = 256 // bytes
)

// VersionRanges names several versions of a key, in ascending order: "1-40", or "1-3,5,8-40".
type VersionRanges string

// CutVersionRanges splits NAME@RANGES. It returns NAME and NAME@VERSION unchanged, with empty ranges.
func CutVersionRanges(ref string) (string, VersionRanges) {
	if name, ranges, _ := strings.Cut(ref, "@"); strings.ContainsAny(ranges, "-,") {
		return name, VersionRanges(ranges)
	}
	return ref, ""
}

// FormatVersionRanges returns the ranges of ascending numbers.
func FormatVersionRanges(numbers []uint64) VersionRanges {
	var runs []string
	first := 0
	for i, n := range numbers {
		if i+1 == len(numbers) || numbers[i+1] != n+1 {
			runs, first = append(runs, valueIf(first < i, formatInt(numbers[first])+"-")+formatInt(n)), i+1
		}
	}
	return VersionRanges(strings.Join(runs, ","))
}

// parse returns the first and the last number of each range.
func (r VersionRanges) parse() (runs [][2]uint64, _ *Error) {
	if len(r) > maxVersionRangesLen {
		return nil, refuse(BadRequest, "the list of versions has over %d characters: name fewer at once", maxVersionRangesLen)
	}
	var before uint64
	for run := range strings.SplitSeq(string(r), ",") {
		ends := strings.SplitN(run, "-", 2)
		first, firstErr := strconv.ParseUint(ends[0], 10, 32)
		last, lastErr := strconv.ParseUint(ends[len(ends)-1], 10, 32)
		if firstErr != nil || lastErr != nil || first <= before || last < first {
			return nil, refuse(BadRequest, "versions %.40q: want ascending numbers from 1, such as 1-40 or 1-3,7", r)
		}
		runs, before = append(runs, [2]uint64{first, last}), last
	}
	return runs, nil
}

// Has reports whether the ranges are well formed, and include a version.
func (r VersionRanges) Has(n uint64) bool {
	runs, _ := r.parse()
	return slices.ContainsFunc(runs, func(run [2]uint64) bool { return run[0] <= n && n <= run[1] })
}

// CheckBelow refuses ranges that are malformed, or that do not end before a key's newest version.
func (r VersionRanges) CheckBelow(newest uint64) *Error {
	runs, err := r.parse()
	if err == nil && runs[len(runs)-1][1] >= newest {
		return refuse(WrongState, "a range must end before the newest version, which is %d: "+
			"name a shorter range, or delete that version by itself", newest)
	}
	return err
}

func (r VersionRanges) minVersion() uint64 {
	if r != "" {
		return VersionRangesSince
	}
	return 1
}

// formatRef returns NAME@RANGES, or without ranges what versionName does.
func (r VersionRanges) formatRef(name string, n uint64) string {
	return versionName(name, n) + valueIf(r != "", "@"+string(r))
}

// checkRangesDeletable refuses ranges with the newest version, or with a number that a rotation or an import
// could still give to a version that no approver has seen.
func (t *txn) checkRangesDeletable(key *Key, r VersionRanges) *Error {
	if r == "" {
		return nil
	}
	if err := r.CheckBelow(key.Newest); err != nil {
		return err
	}
	runs, _ := r.parse()
	for _, run := range runs {
		for n := run[0]; n <= run[1]; n++ {
			if _, ok := t.Version(key.ID, n); !ok {
				return refuse(NotFound, "no version %s: leave it out of the range", versionName(key.Name, n))
			}
		}
	}
	return nil
}

// updateVersionRanges is updateVersions for a command that may have ranges instead of n.
func (t *txn) updateVersionRanges(key *Key, n uint64, r VersionRanges, want string, change func(*Version) bool) *Error {
	if r != "" && n != 0 {
		return refuse(BadRequest, "want a version or ranges, not both")
	}
	_, err := t.updateVersions(key, n, func(v *Version) bool { return (r == "" || r.Has(v.N)) && change(v) })
	if err != nil && r != "" {
		return refuse(WrongState, "no version of %s is %s", r.formatRef(key.Name, 0), want)
	}
	return err
}
