package api

// The names of the routes for devices.
const (
	DeviceList       = "device.list"
	DeviceInfo       = "device.info"
	DeviceReplace    = "device.replace"
	DeviceWipe       = "device.wipe"
	DeviceRetire     = "device.retire"
	DeviceAside      = "device.aside"
	DeviceReseal     = "device.reseal"
	DevicePINChange  = "device.pin-change"
	DevicePINUnblock = "device.pin-unblock"
)

// deviceRoutes returns the routes for the members' devices. See [Route] for the fields.
//
// In the summaries, an order is an operator's signed authorisation of one action on one device ([OperatorWord]). To
// adopt an object is to make it a key of the cluster. The seal secret encrypts a node's secrets on disk.
func deviceRoutes() []Route {
	return []Route{
		{Name: DeviceList, Method: get, Path: "/v1/devices", Who: readerRoles(), Response: Devices{},
			Doing: "listing devices",
			Doc:   "The members' devices as they last reported."},
		{Name: DeviceInfo, Method: get, Path: "/v1/device", Who: readerRoles(),
			Query: DeviceQuery{}, Response: DeviceDetails{}, Doing: "asking for the device",
			Doc: "What a node says about its device now."},
		{Name: DeviceReplace, Method: post, Path: "/v1/device/replace", Who: operatorRoles(),
			Request: ReplaceRequest{}, Response: Ceremony{}, Changes: true, Doing: "opening the ceremony",
			Doc: "Opens a provision ceremony for the blank device of a node. Refused where the device has the DKEK."},
		{Name: DeviceWipe, Method: post, Path: "/v1/device/wipe", Who: []Who{Operator, Socket},
			Request: WipeRequest{}, Response: Ack{}, Changes: true, Doing: "wiping the device",
			Doc: "Erases a device, by an order that an operator signed. On the socket it needs no signature, and erases the node's own device only. " +
				"Refused where the device holds a key not proven elsewhere."},
		{Name: DeviceRetire, Method: post, Path: "/v1/device/retire", Who: operatorRoles(),
			Request: RetireRequest{}, Response: Ack{}, Changes: true, Doing: "retiring the device",
			Doc: "Records that a device which left with the DKEK was wiped or destroyed, or that it is lost or kept."},
		{Name: DeviceAside, Method: post, Path: "/v1/device/aside", Who: operatorRoles(),
			Request: AsideRequest{}, Response: Ack{}, Changes: true,
			Doing: "dealing with the object that is quarantined",
			Doc:   "Adopts or deletes an object that was quarantined, by an order that an operator signed."},
		{Name: DeviceReseal, Method: post, Path: "/v1/device/reseal", Who: socketOnly(),
			Secrets: []string{"present seal secret", "new seal secret"}, Response: Ack{}, Changes: true,
			Doing: "sealing under the new secret",
			Doc:   "Seals the node's key, share and software device under a new seal secret."},
		{Name: DevicePINChange, Method: post, Path: "/v1/device/pin/change", Who: socketOnly(),
			Secrets: []string{"present PIN", "new PIN"}, Response: Ack{}, Changes: true, Doing: "changing the PIN",
			Doc: "Changes the PIN of the node's device."},
		{Name: DevicePINUnblock, Method: post, Path: "/v1/device/pin/unblock", Who: socketOnly(),
			Secrets: []string{"SO-PIN", "new PIN"}, Response: Ack{}, Changes: true, Doing: "unblocking the PIN",
			Doc: "Sets a new PIN with the SO-PIN, and restores all tries. Where one of the two is empty, the node uses the one that it reads or derives " +
				"itself."},
	}
}
