package nodecmd

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"testing"
)

func TestValidMachineAddresses(t *testing.T) {
	for text, want := range map[string]string{
		"10.0.0.1": "10.0.0.1:", "Node_A.example.:7400": "node_a.example:7400", "3com": "3com:", "::1": "[::1]:",
		"[::1]": "[::1]:", "[0::1]:7400": "[::1]:7400", "fe80::1%eth0": "[fe80::1%eth0]:", "::ffff:10.0.0.1": "10.0.0.1:",
	} {
		if got, err := parseMachineAddress(text); err != nil || got.canonical() != want {
			t.Errorf("%s: got %s, %v, want %s", text, got.canonical(), err, want)
		}
	}
}

func TestInvalidMachineAddresses(t *testing.T) {
	for text, want := range map[string]string{
		"root@10.0.0.1": "--ssh", "10.0.0.1,10.0.0.2": "commas", "https://root:tulip@node-a": "URL",
		"node-a:port": "the port", "node-a:": "the port", "node-a:0": "the port", "node-a:65536": "the port",
		"": "host name", ":7400": "host name", "10.0.0.256": "host name", "10.0.0.0/24": "host name", "[::1": "host name",
		"-oProxyCommand": "host name", "a b": "host name", "node-a\r": "host name", "\u2013ssh": "host name",
	} {
		_, err := parseMachineAddress(text)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "tulip") {
			t.Errorf("%q: got %v, want %s", text, err, want)
		}
	}
}

func TestEveryIPAddressIsAMachineAddress(t *testing.T) {
	random := rand.NewChaCha8([32]byte{})
	for i := range 200 {
		raw := make([]byte, []int{4, 16}[i%2])
		random.Read(raw)
		ip, _ := netip.AddrFromSlice(raw)
		for text, port := range map[string]string{ip.String(): "", netip.AddrPortFrom(ip, uint16(i+1)).String(): fmt.Sprint(i + 1)} {
			if got, err := parseMachineAddress(text); err != nil || got != (machineAddress{ip.String(), port}) {
				t.Errorf("%s: got %v, %v", text, got, err)
			}
		}
	}
}

func FuzzParseMachineAddress(f *testing.F) {
	f.Add("[::1]:7400")
	f.Add("node-a.example")
	f.Fuzz(func(t *testing.T, text string) {
		got, err := parseMachineAddress(text)
		if err == nil && (got.host == "" || got.host[0] == '-' || !strings.Contains(text, got.host) || strings.ContainsAny(text, "@,")) {
			t.Errorf("%q became %v", text, got)
		}
	})
}
