package clustertest

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// BlankDevice replaces a member's device by a blank one.
func BlankDevice(c *nodetest.Cluster, m *nodetest.Member) *nodetest.Member {
	m.Crash()
	m.NewDevice()
	m.Start()
	c.Eventually(m.Name+" is back", func() bool { return m.View().Index() >= c.Leader().View().Index() })
	return m
}

// AwaitDevices waits until the device of every running member is reported with the cluster's DKEK.
func AwaitDevices(c *nodetest.Cluster) {
	c.T.Helper()
	leader := c.Leader()
	c.Eventually("every device is ready", func() bool {
		proven, ok := leader.View().ProvenSharing()
		for m := range leader.View().Members() {
			ok = ok && m.Device != nil && m.Device.KCV == proven.KCV
		}
		return ok
	})
}

// PINs other than those of package nodetest.
const (
	CustomPIN   = "271828"
	CustomSOPIN = "0123456789abcdef"
	// MisplacedPIN is a PIN that somebody wrote where the path of its file belongs.
	MisplacedPIN = "3537363231383830"
)

// DeviceStatement returns the statement that an operator signs for an action on a member's device.
func DeviceStatement(t *testing.T, m *nodetest.Member, act fsm.DeviceAct) *fsm.DeviceStatement {
	t.Helper()
	info, err := m.Device.Info(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	cluster, _ := m.View().Cluster()
	s := &fsm.DeviceStatement{
		Cluster: cluster.ID, Incarnation: cluster.Incarnation, Expires: time.Now().Add(15 * time.Minute).UnixMilli(),
		Node: m.ID(), DeviceKind: info.Kind, DeviceSerial: info.Serial, Act: act,
	}
	rand.Read(s.Request[:])
	return s
}

// SignStatement returns the signed statement in the form in which nodectl sends it.
func SignStatement(t *testing.T, o *nodetest.Operator, s *fsm.DeviceStatement) api.OperatorWord {
	t.Helper()
	signed, err := fsm.SignStatement(o.Key, fsm.DomainDevice, s)
	if err != nil {
		t.Fatal(err)
	}
	return api.OperatorWord{
		Statement: signed.Statement, Operator: o.Public().Fingerprint().String(), Signature: signed.Signature,
	}
}

// WipeRequest is a request to erase a member's device, signed by an operator, even if no other device has its keys.
func WipeRequest(t *testing.T, o *nodetest.Operator, m *nodetest.Member) api.WipeRequest {
	t.Helper()
	s := DeviceStatement(t, m, fsm.ActWipe)
	return api.WipeRequest{Node: m.Name, Serial: s.DeviceSerial, AcceptLoss: true, OperatorWord: SignStatement(t, o, s)}
}

// WrongPIN is what the source returns if the PIN was changed and the file was not.
const WrongPIN = "111111"

// SecretOf returns a text as a secret.
func SecretOf(text string) *hsm.Secret { return hsm.NewSecret([]byte(text)) }

// AsHardware is a device that reports that it is a card.
type AsHardware struct{ hsm.Device }

func (h AsHardware) Info(ctx context.Context) (hsm.Info, error) {
	info, err := h.Device.Info(ctx)
	info.Kind = "smartcard-hsm"
	return info, err
}

// MakeHardware restarts a member with its device as [AsHardware].
func MakeHardware(m *nodetest.Member) {
	m.Close()
	m.Config.Device.Device = AsHardware{m.Device}
	m.Start()
}

// StartScratch starts a cluster of hardware devices. The first node has a scratch token.
func StartScratch(
	t *testing.T, n int, open func(context.Context) (hsm.Token, error),
) (*nodetest.Cluster, *nodetest.Member) {
	c := nodetest.Start(t, n)
	MakeKey(t, c.Leader(), "k")
	for _, m := range c.Members {
		MakeHardware(m)
	}
	m := c.Members[0]
	m.Close()
	m.Config.OpenScratch = open
	m.Start()
	return c, m
}

// OpenDrillAt opens and approves a drill at a member.
func OpenDrillAt(c *nodetest.Cluster, m *nodetest.Member) (fsm.CeremonyID, error) {
	opened, err := CeremoniesOf(c.Leader().Node).OpenDrill(c.T.Context(),
		node.CeremonyOptions{Node: m.ID(), Expires: 10 * time.Minute})
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	c.Approve(opened.ID, 1)
	return opened.ID, nil
}
