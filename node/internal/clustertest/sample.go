package clustertest

import (
	"cmp"
	"hash/fnv"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"
)

// SampleRows returns all rows of a table, or only one under -short. Each row takes seconds under the
// race detector, which sees the same in one row as in all. The choice depends only on the test's
// name and on KEYCUSTODIAN_SEED, which is 1 by default.
func SampleRows[T any](t testing.TB, rows []T) []T {
	t.Helper()
	if !testing.Short() {
		return rows
	}
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("KEYCUSTODIAN_SEED"), "1"), 10, 64)
	if err != nil {
		t.Fatalf("KEYCUSTODIAN_SEED: %v", err)
	}
	name := fnv.New64a()
	name.Write([]byte(t.Name()))
	i := rand.New(rand.NewPCG(seed, name.Sum64())).IntN(len(rows))
	t.Logf("-short with KEYCUSTODIAN_SEED=%d runs row %d of %d", seed, i+1, len(rows))
	return rows[i : i+1]
}

// SampleCases is [SampleRows] for a table that is a map.
func SampleCases[K cmp.Ordered, V any](t testing.TB, table map[K]V) map[K]V {
	t.Helper()
	chosen := map[K]V{}
	for _, k := range SampleRows(t, slices.Sorted(maps.Keys(table))) {
		chosen[k] = table[k]
	}
	return chosen
}
