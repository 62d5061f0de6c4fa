// Package testyubihsm lets tests run Yubico's real PKCS #11 module without a YubiHSM 2. The module sends its commands
// over HTTP to a connector, so this package provides a stand-in for the connector and the device. Start with [NewHost].
//
// The stand-in follows Yubico's public command reference, and was never compared with a physical device. It has the
// commands that the driver causes, and the documented limits on objects, storage, messages and sessions. It differs
// from a real device in these ways:
//
//   - Commands take no time, and its clock advances only in [Device.Idle].
//   - It has only the factory's authentication key, so it enforces neither domains nor delegated capabilities.
//   - Its wrapped keys have the real size, but not the real format.
//   - It has no audit log.
package testyubihsm

import (
	"fmt"
	"math/rand/v2"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// PIN selects the device's only authentication key, and contains its password.
const PIN = "0001" + password

// randomSerial returns a serial number of eight digits. The drivers lock a device by its serial number for the whole
// machine, so tests in different processes must not share one.
func randomSerial() uint32 { return 10_000_000 + rand.Uint32N(90_000_000) }

// Host is a machine with Yubico's module, which is configured to use the devices from [Host.AddDevice].
type Host struct {
	// Module is the path of the PKCS #11 module.
	Module string

	configFile string
	connectors []string // URLs
}

// NewHost returns a host without devices. It sets the module's environment variables for this process and
// its children, so the test must not be parallel.
func NewHost(t testing.TB) *Host {
	t.Helper()
	h := &Host{Module: findModule(t), configFile: filepath.Join(t.TempDir(), "yubihsm_pkcs11.conf")}
	t.Setenv("YUBIHSM_PKCS11_CONF", h.configFile)
	t.Setenv("LD_LIBRARY_PATH", filepath.Dir(h.Module))
	return h
}

// AddDevice connects an empty device, until the test t ends. The module finds the device when it is next initialised.
func (h *Host) AddDevice(t testing.TB) *Device {
	t.Helper()
	device := newDevice(randomSerial())
	server := httptest.NewServer(newConnector(device))
	h.connectors = append(h.connectors, server.URL)
	h.writeConfig(t)
	t.Cleanup(func() {
		h.connectors = slices.DeleteFunc(h.connectors, func(url string) bool { return url == server.URL })
		h.writeConfig(t)
		server.Close()
	})
	return device
}

func (h *Host) writeConfig(t testing.TB) {
	t.Helper()
	var config strings.Builder
	for _, url := range h.connectors {
		fmt.Fprintf(&config, "connector = %s\n", url)
	}
	// Replace the file atomically, because a running node may initialise its module at any time.
	tempFile := h.configFile + ".new"
	if err := os.WriteFile(tempFile, []byte(config.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(tempFile, h.configFile); err != nil {
		t.Fatal(err)
	}
}
