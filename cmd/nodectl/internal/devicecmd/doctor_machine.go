package devicecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// HostEnv is the host environment that the diagnostic commands inspect. Tests substitute their own.
type HostEnv struct {
	Root     string // root of the file system, normally "/"
	Hardware bool   // whether this binary includes the hardware drivers
	Uid      int
	Getenv   func(string) string
	Gids     []int // the user's group IDs
	Readers  func(context.Context) ([]Reader, error)
	Tokens   func(ctx context.Context, module string) ([]pkcs11.Found, error)

	// RunAsNode runs nodectl as the installed node's user, and returns its stdout. It is optional.
	RunAsNode func(ctx context.Context, args ...string) ([]byte, error)
}

// Reader describes a card reader and the card in it.
type Reader struct {
	Name   string `json:"name"`
	Card   string `json:"card"`   // "", "smartcard-hsm" or "other"
	Serial string `json:"serial"` // serial number, if the card is a SmartCard-HSM
	Why    string `json:"why"`    // the error message, if the card could not be queried
	Fix    string `json:"mend"`   // how to fix the problem in Why
}

// Path resolves p relative to s.Root.
func (s HostEnv) Path(p string) string { return filepath.Join(s.Root, p) }

// diagnose checks what the host needs in order to reach a card through pcscd, the PC/SC smart card daemon.
func (s HostEnv) diagnose(ctx context.Context) []Finding {
	findings := []Finding{s.checkDriver(), s.checkUSB(), s.checkCCID(), s.checkPCSCD()}
	findings = append(findings, s.checkReaders(ctx)...)
	return append(findings, s.checkOpenSC()...)
}

func (s HostEnv) checkDriver() Finding {
	if s.Hardware {
		return Finding{"driver", VerdictOK,
			"built with the hardware drivers (tag pkcs11): smartcard-hsm:, pkcs11: and soft:", ""}
	}
	return Finding{"driver", VerdictWarning,
		"built without the hardware drivers (tag pkcs11): supports soft: devices only", localdevice.HardwareBuildHint}
}

// knownUSBTokens names the USB devices that combine a SmartCard-HSM and a reader, by vendor and product
// ID.
var knownUSBTokens = map[string]string{
	"20a0:4230": "Nitrokey HSM", "04e6:5816": "SmartCard-HSM USB token", "04e6:5817": "SmartCard-HSM USB token",
}

// checkUSB looks for knownUSBTokens on the USB bus. Finding none is not a fault, because a card may be in
// an ordinary reader.
func (s HostEnv) checkUSB() Finding {
	entries, _ := filepath.Glob(s.Path("/sys/bus/usb/devices/*/idVendor"))
	var found []string
	for _, entry := range entries {
		vendor, vendorErr := os.ReadFile(entry)
		product, productErr := os.ReadFile(filepath.Join(filepath.Dir(entry), "idProduct"))
		if vendorErr != nil || productErr != nil {
			continue
		}
		id := strings.TrimSpace(string(vendor)) + ":" + strings.TrimSpace(string(product))
		if name := knownUSBTokens[id]; name != "" {
			found = append(found, name)
		}
	}
	if len(found) == 0 {
		return Finding{"USB", VerdictUnchecked,
			"no Nitrokey HSM or SmartCard-HSM USB token was found; this is normal if you use a card reader", "lsusb"}
	}
	return Finding{"USB", VerdictOK, strings.Join(found, ", "), ""}
}

// checkCCID checks that pcscd has a driver for CCID, the protocol of USB card readers.
func (s HostEnv) checkCCID() Finding {
	bundles, _ := filepath.Glob(s.Path("/usr/lib*/pcsc/drivers/ifd-ccid.bundle"))
	multiarchBundles, _ := filepath.Glob(s.Path("/usr/lib*/*/pcsc/drivers/ifd-ccid.bundle"))
	if len(bundles) == 0 && len(multiarchBundles) == 0 {
		return Finding{"reader driver", VerdictWarning, "pcscd has no driver for USB readers (CCID)",
			"apt-get install libccid"}
	}
	return Finding{"reader driver", VerdictOK, "CCID", ""}
}

// checkPCSCD checks that pcscd accepts connections on its socket.
func (s HostEnv) checkPCSCD() Finding {
	const check = "pcscd"
	socket := cmp.Or(s.Getenv("PCSCLITE_CSOCK_NAME"), s.Path("/run/pcscd/pcscd.comm"))
	conn, err := net.Dial("unix", socket)
	switch {
	case err == nil:
		conn.Close()
		return Finding{check, VerdictOK, "listens at " + socket, ""}
	case errors.Is(err, fs.ErrNotExist):
		if s.anyExists("/usr/sbin/pcscd", "/usr/local/sbin/pcscd", "/usr/bin/pcscd") {
			return Finding{check, VerdictBroken, "is not running: there is no " + socket,
				"systemctl enable --now pcscd.socket"}
		}
		return Finding{check, VerdictBroken, "is not installed", "apt-get install pcscd"}
	case errors.Is(err, fs.ErrPermission):
		return Finding{check, VerdictBroken, fmt.Sprintf("user %d is not permitted to access %s", s.Uid, socket),
			"ls -l " + words.ShellQuote(socket) + "; the socket must have mode 0666, because polkit controls access"}
	case errors.Is(err, syscall.ECONNREFUSED):
		return Finding{check, VerdictBroken, "is not running, and left a stale socket",
			"systemctl restart pcscd.socket"}
	}
	return Finding{check, VerdictBroken, err.Error(), "systemctl restart pcscd.socket"}
}

// checkPolkit reports whether polkit lets this user access pcscd, given the result of listing the readers. By default,
// polkit admits only root and desktop sessions.
func (s HostEnv) checkPolkit(listErr error) Finding {
	const check = "polkit"
	switch {
	case errors.Is(listErr, pcsc.ErrRefused):
		return Finding{check, VerdictBroken, fmt.Sprintf("denies user %d access to pcscd", s.Uid),
			localdevice.DeviceHint(listErr)}
	case s.Uid == 0:
		return Finding{check, VerdictOK, "root can use pcscd; run this check as the node's user too", ""}
	case listErr != nil && !errors.Is(listErr, pcsc.ErrNoReader):
		return Finding{check, VerdictUnchecked, "pcscd could not be queried", "fix the other problems first"}
	}
	return Finding{check, VerdictOK, fmt.Sprintf("does not deny user %d access to pcscd", s.Uid), ""}
}

func (s HostEnv) anyExists(paths ...string) bool {
	for _, p := range paths {
		if _, err := os.Stat(s.Path(p)); err == nil {
			return true
		}
	}
	return false
}

// checkReaders returns a finding for polkit, and then one for each reader that pcscd lists, or one that explains why
// none is listed.
func (s HostEnv) checkReaders(ctx context.Context) []Finding {
	const check = "reader"
	if !s.Hardware {
		return []Finding{s.checkPolkit(drivers.ErrNoHardware),
			{check, VerdictUnchecked, "this build of nodectl cannot use card readers", localdevice.HardwareBuildHint}}
	}
	readers, err := s.Readers(ctx)
	findings := []Finding{s.checkPolkit(err)}
	if err != nil {
		return append(findings, Finding{check, VerdictBroken, err.Error(), readerHint(err)})
	}
	if len(readers) == 0 {
		return append(findings, Finding{check, VerdictBroken, "no card reader was found", localdevice.NoReaderHint})
	}
	for _, r := range readers {
		findings = append(findings, r.finding())
	}
	return findings
}

const noCardHint = "plug the token in, or put the card into a reader"

func (r Reader) finding() Finding {
	f := Finding{Check: "reader", Verdict: VerdictOK, What: r.Name + ": "}
	switch {
	case r.Why != "" && r.Serial != "": // identified, but in use by a node or nodectl, which is not a fault
		f.What += "SmartCard-HSM " + r.Serial + ", which a node or nodectl is using"
	case r.Why != "":
		f.Verdict, f.What, f.Fix = VerdictWarning, f.What+r.Why, cmp.Or(r.Fix, "remove and reinsert the card")
	case r.Card == "":
		f.Verdict, f.What, f.Fix = VerdictWarning, f.What+"no card is inserted", "insert the card"
	case r.Card != SmartCardHSM:
		f.Verdict, f.What, f.Fix = VerdictWarning, f.What+"the card is not a SmartCard-HSM", "insert a SmartCard-HSM"
	default:
		f.What += "SmartCard-HSM " + r.Serial
	}
	return f
}

// SmartCardHSM is the value of Reader.Card for a SmartCard-HSM.
const SmartCardHSM = "smartcard-hsm"

// checkOpenSC checks OpenSC's configuration, for people who use its PKCS#11 module or tools in
// addition to the node. The node does not use OpenSC.
func (s HostEnv) checkOpenSC() []Finding {
	const check = "OpenSC"
	path := s.Getenv("OPENSC_CONF")
	fromEnv := path != ""
	if !fromEnv {
		path = "/etc/opensc/opensc.conf"
	}
	content, err := os.ReadFile(s.Path(path))
	switch {
	case err != nil && fromEnv:
		return []Finding{{check, VerdictBroken, "OPENSC_CONF is set to " + path + ", which cannot be read",
			"unset OPENSC_CONF, or set it to a readable file"}}
	case errors.Is(err, fs.ErrNotExist):
		return []Finding{{check, VerdictOK, "is not installed; the node does not need it", ""}}
	case err != nil:
		return []Finding{{check, VerdictUnchecked, err.Error(), ""}}
	}

	// Compare the file with the recommended settings, which docs/examples/opensc.conf contains.
	var missing []string
	for _, setting := range []struct {
		name        string
		accepts     func(string) bool
		recommended string
	}{
		{"max_virtual_slots", func(v string) bool { n, err := strconv.Atoi(v); return err == nil && n >= 64 }, "64"},
		{"slots_per_card", func(v string) bool { return v == "1" }, "1"},
		{"use_pin_caching", func(v string) bool { return v == "false" }, "false"},
		{"lock_login", func(v string) bool { return v == "true" }, "true"},
	} {
		if value := openSCSetting(string(content), setting.name); !setting.accepts(value) {
			missing = append(missing, setting.name+" = "+setting.recommended)
		}
	}
	if len(missing) == 0 {
		return []Finding{{check, VerdictOK, path + " has the recommended settings", ""}}
	}
	return []Finding{{check, VerdictWarning,
		fmt.Sprintf("%s is missing %s; this affects tools such as pkcs11-tool, but not the node",
			path, strings.Join(missing, ", ")),
		"install -m 644 docs/examples/opensc.conf /etc/keycustodian/opensc.conf, " +
			"then set OPENSC_CONF=/etc/keycustodian/opensc.conf"}}
}

// openSCSetting returns the last value of a setting, from any section of the file.
func openSCSetting(content, name string) string {
	// The pattern matches `name = value;`, where the value may be quoted.
	assignment := regexp.MustCompile(`(?:^|[\s{;])` + name + `\s*=\s*"?([A-Za-z0-9]+)"?\s*;`)
	value := ""
	for line := range strings.Lines(content) {
		line, _, _ = strings.Cut(line, "#")
		for _, m := range assignment.FindAllStringSubmatch(line, -1) {
			value = m[1]
		}
	}
	return value
}
