//! Fuzzes an OVF descriptor. Its translation must be a valid template that names exactly the imported disks.

use sdm_cli::commands::vm::ovf::translate;
use sdm_proto::names::Name;
use sdm_vm_xml as xml;
use sdm_vm_xml::Template;

const DESCRIPTOR: &str = "<Envelope xmlns:o='urn:o'><References><File o:id='f' o:href='a'/></References>
<Disk o:diskId='d' o:fileRef='f' o:disk-interface='VirtIO_SCSI' o:boot='true' o:volume-format='RAW'/>
<Disk o:diskId='e' o:capacity='1' o:capacityAllocationUnits='byte * 2^30'/><Configuration o:id='c' o:default='true'/>
<VirtualSystem o:id='x'><Name>a &lt;b&gt;</Name><BiosType>3</BiosType><Config o:key='firmware' o:value='efi'/>
<Item o:configuration='c'><ResourceType>3</ResourceType><num_of_sockets>2</num_of_sockets></Item>
<Item><ResourceType>4</ResourceType><VirtualQuantity>512</VirtualQuantity></Item>
<Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/d</HostResource></Item>
<Item><ResourceType>17</ResourceType><HostResource>e</HostResource></Item>
<Item><ResourceType>10</ResourceType><ResourceSubType>E1000</ResourceSubType><Address>0:50:56:1:2:3</Address></Item>
<Item><ResourceType>15</ResourceType></Item><Item><Type>tpm</Type></Item></VirtualSystem></Envelope>";

pub fn seeds() -> Vec<Vec<u8>> {
    vec![DESCRIPTOR.into()]
}

pub fn run(input: &[u8]) -> bool {
    let Ok(vm) = translate(&String::from_utf8_lossy(input), None, ("network", "default")) else { return false };
    // The command refuses these, and asks for --name.
    if vm.disks.iter().any(|disk| disk.name.parse::<Name>().is_err()) {
        return false;
    }
    let template = Template::parse(&vm.xml).unwrap_or_else(|error| panic!("{error}: {}", vm.xml));
    assert_eq!(template.disks().len(), vm.disks.len(), "{}", vm.xml);
    assert!(xml::hardware(&vm.xml).iter().all(|(kind, _)| !["disk", "hostdev"].contains(kind)), "{}", vm.xml);
    true
}
