package e2e

import (
	"cmp"
	"fmt"
	"os"
	"strconv"
	"testing"
	"time"
)

// BenchmarkRekey replaces the DKEK of three nodes with software devices, up to the drop. It does so with a quarter of the keys, and
// with 100,000 or as many as keysVariable says.
func BenchmarkRekey(b *testing.B) {
	count, err := strconv.Atoi(cmp.Or(os.Getenv(keysVariable), "100000"))
	if err != nil || count < 4 {
		b.Fatalf("%s: want a number, 4 or more", keysVariable)
	}
	s := startSized(b)
	for _, keys := range []int{count / 4, count} {
		s.fill(keys)
		before, began := s.Path(fmt.Sprint(keys, ".before")), time.Now()
		used := clusterTime(b, s.Cluster)
		s.Nodectl(nil, "dkek", "rekey", "--before", before, "--yes")
		figure(fmt.Sprintf("rekey of %d keys, up to the drop: s, s of processor time", keys), "%.1f  %.1f",
			time.Since(began).Seconds(), (clusterTime(b, s.Cluster) - used).Seconds())
		began = time.Now()
		s.Nodectl(nil, "dkek", "reshare", "--retire", "--before", before, "--backup", s.Path(fmt.Sprint(keys, ".after")), "--yes")
		figure("  the retire: s", "%.1f", time.Since(began).Seconds())
	}
}
