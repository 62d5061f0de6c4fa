name: Device report
description: Report how a physical card or HSM behaved, whether its tests passed or failed.
title: "Device report: "
body:
  - type: markdown
    attributes:
      value: >-
        keycustodian was tested only with emulated devices, so every report helps. To create one, follow
        `docs/tasks/smartcard-hsm.md`. **This issue is public.** Do not paste a PIN, `enrolment.json` or the terminal's
        output. The last two can contain the device's serial number.
  - type: input
    id: device
    attributes:
      label: Device
      description: The vendor and model, without the serial number.
      placeholder: Nitrokey HSM 2
    validations:
      required: true
  - type: input
    id: connection
    attributes:
      label: Card reader or PKCS#11 module
      description: The reader's model, or the module's name and version. Leave this empty for a SmartCard-HSM on a USB stick.
  - type: input
    id: machine
    attributes:
      label: Machine and operating system
      placeholder: Raspberry Pi 5, Debian 12
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: Paste the whole file that `nodectl device enroll --report` wrote. It contains no secret or serial number.
    validations:
      required: true
  - type: textarea
    id: notes
    attributes:
      label: Other observations
      description: For example, a step that was unclear or took unusually long.
