//! Writes OVF descriptors, and checks texts. The tests of the command line's parsers include this file too.

/// A device, from words of the form `FIELD=VALUE`.
pub fn item(kind: u32, fields: &str) -> String {
    let fields = fields.split(' ').filter_map(|field| field.split_once('='));
    let fields: String = fields.map(|(name, value)| format!("<{name}>{value}</{name}>")).collect();
    format!("<Item><ResourceType>{kind}</ResourceType>{fields}</Item>")
}

/// A descriptor with the disk `d`, whose file is `a`. The arguments are further parts.
pub fn descriptor(envelope: &str, hardware: &str, system: &str) -> String {
    let memory = item(4, "VirtualQuantity=64");
    let disk = item(17, "InstanceID=10 HostResource=ovf:/disk/d Parent=3 AddressOnParent=1");
    format!(
        "<Envelope><References><File id='f' href='a'/></References>
         <DiskSection><Disk diskId='d' fileRef='f'/></DiskSection>{envelope}<VirtualSystem id='vm'>
         <VirtualHardwareSection>{memory}{disk}{hardware}</VirtualHardwareSection>{system}</VirtualSystem></Envelope>"
    )
}

#[track_caller]
pub fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in {text}");
    }
}
