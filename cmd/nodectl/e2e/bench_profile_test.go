package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/pprof"
	"strings"
	"syscall"
	"testing"

	"github.com/google/pprof/profile"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// profileVariable names the file for a CPU profile of a node.
const profileVariable = "KEYCUSTODIAN_PROFILE"

// profileOnSignal makes a node write a profile of the time from one SIGUSR1 to the next, into the
// file that profileVariable names.
func profileOnSignal() {
	if path := os.Getenv(profileVariable); path != "" {
		signals := make(chan os.Signal, 1)
		signal.Notify(signals, syscall.SIGUSR1)
		go func() {
			for {
				<-signals
				if err := profileUntil(path, signals); err != nil {
					fmt.Fprintln(os.Stderr, "profile:", err)
				}
			}
		}()
	}
}

func profileUntil(path string, end <-chan os.Signal) error {
	file, err := os.Create(path + ".new")
	if err != nil {
		return err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return errors.Join(err, file.Close())
	}
	<-end
	pprof.StopCPUProfile()
	return errors.Join(file.Close(), os.Rename(file.Name(), path))
}

// BenchmarkAPISignProfile reports in percent what uses a node's processor time while it signs.
// The profile slows the node by a few percent.
func BenchmarkAPISignProfile(b *testing.B) {
	path := filepath.Join(b.TempDir(), "profile")
	p := proctest.StartCluster(b, 3, func(p *proctest.Cluster) { p.Env = append(p.Env, profileVariable+"="+path) })
	n := p.Nodes[0]
	if _, err := p.Client(n).CreateKey(b.Context(), api.KeyCreateRequest{Name: "bench", Type: "ecdsa-p256"}); err != nil {
		b.Fatal(err)
	}
	for _, load := range signLoads {
		b.Run(load.String(), func(b *testing.B) {
			n.Signal(syscall.SIGUSR1)
			for range b.N {
				for range 3 {
					load.ask(b, p, n)
				}
			}
			n.Signal(syscall.SIGUSR1)
			var found *profile.Profile
			proctest.Eventually(b, "the profile is written", func(context.Context) error {
				file, err := os.Open(path)
				if err != nil {
					return err
				}
				defer file.Close()
				found, err = profile.Parse(file)
				return err
			})
			os.Remove(path)
			b.ReportMetric(0, "ns/op")
			for part, share := range shares(found) {
				b.ReportMetric(100*share, part+"-%")
			}
		})
	}
}

// parts are the parts to which a sample can belong: the first of these packages that is found
// from the top of its stack down to its caller decides. Samples with none of them belong to the
// runtime.
var parts = []struct{ name, prefixes string }{
	{"sockets", "internal/poll. syscall. internal/runtime/syscall."},
	{"signature", "crypto/ecdsa. crypto/internal/fips140/ecdsa. crypto/internal/fips140/nistec. github.com/keycustodian/keycustodian/hsm"},
	{"TLS", "crypto/tls."},
	{"JSON", "encoding/json"},
	{"HTTP", "net/http. net/textproto. bufio."},
	{"custodian", "github.com/keycustodian/keycustodian/"},
}

// shares returns the share of each part in a profile's samples.
func shares(p *profile.Profile) map[string]float64 {
	counts, total := map[string]float64{}, 0.0
	for _, sample := range p.Sample {
		counts[partOf(sample)] += float64(sample.Value[0])
		total += float64(sample.Value[0])
	}
	for part := range counts {
		counts[part] /= total
	}
	return counts
}

func partOf(sample *profile.Sample) string {
	for _, location := range sample.Location {
		for _, line := range location.Line {
			for _, part := range parts {
				for prefix := range strings.FieldsSeq(part.prefixes) {
					if strings.HasPrefix(line.Function.Name, prefix) {
						return part.name
					}
				}
			}
		}
	}
	return "runtime"
}
