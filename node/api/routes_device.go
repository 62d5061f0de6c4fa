package api

// The names of the routes for devices.
const (
	DeviceList          = "device.list"
	DeviceInfo          = "device.info"
	DeviceReplace       = "device.replace"
	DeviceWipe          = "device.wipe"
	DeviceRetire        = "device.retire"
	DeviceAside         = "device.aside"
	DeviceReseal        = "device.reseal"
	DeviceResealPrepare = "device.reseal-prepare"
	DevicePINChange     = "device.pin-change"
	DevicePINUnblock    = "device.pin-unblock"
)

// deviceRoutes returns the routes for the members' devices. See [Route] for the fields.
//
// An operator's signature authorises one action on one device ([OperatorWord]). To adopt an object is to make it a key
// of the cluster. The seal secret encrypts a node's secrets on disk.
func deviceRoutes() []Route {
	return []Route{
		{Name: DeviceList, Method: get, Path: "/v1/devices", Who: readerRoles(), Response: Devices{},
			Doing: "listing devices",
			Doc:   "Lists the members' devices with their last reported state."},
		{Name: DeviceInfo, Method: get, Path: "/v1/device", Who: readerRoles(),
			Query: DeviceQuery{}, Response: DeviceDetails{}, Doing: "querying the device",
			Doc: "Queries a node for the current state of its device."},
		{Name: DeviceReplace, Method: post, Path: "/v1/device/replace", Who: operatorRoles(),
			Request: ReplaceRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a ceremony that provisions a node's blank device. Fails if the device already has the DKEK."},
		{Name: DeviceWipe, Method: post, Path: "/v1/device/wipe", Who: []Who{Operator, Socket},
			Request: WipeRequest{}, Response: Ack{}, Changes: true, Doing: "wiping the device",
			Doc: "Erases a device. Requires an operator's signature, except on the socket, " +
				"where it erases only the node's own device. " +
				"Fails if the device holds a key that has not been proven elsewhere. " +
				"Requires accept_loss if it is the last working device for a key."},
		{Name: DeviceRetire, Method: post, Path: "/v1/device/retire", Who: operatorRoles(),
			Request: RetireRequest{}, Response: Ack{}, Changes: true, Doing: "retiring the device",
			Doc: "Records what became of a device that left the cluster with the DKEK: wiped, destroyed, " +
				"lost or kept."},
		{Name: DeviceAside, Method: post, Path: "/v1/device/aside", Who: operatorRoles(),
			Request: AsideRequest{}, Response: Ack{}, Changes: true,
			Doing: "processing the quarantined object",
			Doc:   "Adopts or deletes a quarantined object. Requires an operator's signature."},
		{Name: DeviceReseal, Method: post, Path: "/v1/device/reseal", Who: socketOnly(),
			Secrets: []string{"present seal secret", "new seal secret"}, Response: Ack{}, Changes: true,
			Doing: "changing the seal secret",
			Doc:   "Re-encrypts the node's key, share and software device under a new seal secret."},
		{Name: DeviceResealPrepare, Method: post, Path: "/v1/device/reseal/prepare", Who: socketOnly(),
			Secrets: []string{"present seal secret", "new seal secret"}, Response: Ack{}, Changes: true,
			Doing: "preparing to change the seal secret",
			Doc:   "Lets the node start with either seal secret. A start with the new one completes the change."},
		{Name: DevicePINChange, Method: post, Path: "/v1/device/pin/change", Who: socketOnly(),
			Secrets: []string{"present PIN", "new PIN"}, Response: Ack{}, Changes: true, Doing: "changing the PIN",
			Doc: "Changes the PIN of the node's device."},
		{Name: DevicePINUnblock, Method: post, Path: "/v1/device/pin/unblock", Who: socketOnly(),
			Secrets: []string{"SO-PIN", "new PIN"}, Response: Ack{}, Changes: true, Doing: "unblocking the PIN",
			Doc: "Uses the SO-PIN to set a new PIN and reset the retry counter. If either secret is empty, " +
				"the node uses the value that it reads or derives itself."},
	}
}
