package wire

import (
	"slices"
	"strings"
)

// FirstOf returns the first element that fits, or zero.
func FirstOf[T any](list []T, fits func(T) bool) (none T) {
	if i := slices.IndexFunc(list, fits); i >= 0 {
		return list[i]
	}
	return none
}

func ListOf[T any](items []T, text func(T) string) string {
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i] = text(item)
	}
	return strings.Join(texts, "; ")
}

func SameSet[T ~string](have []string, want []T) bool {
	return !slices.ContainsFunc(have, func(x string) bool { return !slices.Contains(want, T(x)) }) &&
		!slices.ContainsFunc(want, func(x T) bool { return !slices.Contains(have, string(x)) })
}
