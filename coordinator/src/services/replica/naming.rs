//! Names the disks and the VM that a restore creates.

use sdm_proto::names::Name;
use sdm_proto::order::ManifestVm;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_vm_xml as xml;

/// The suffix of the new disks of a replacement while they are copied.
const COPY_SUFFIX: &str = "-restoring";

pub(super) struct Naming {
    /// Empty if the new VM is the original, and no copy.
    pub suffix: String,
    new_name: Option<String>,
    /// The name of the point's VM.
    old_name: Option<String>,
}

impl Naming {
    pub fn of(request: &v1::RestoreReplicaRequest, vm: Option<&ManifestVm>, disks: usize) -> Result<Self, Refusal> {
        if request.replace || request.new_name.is_empty() {
            let suffix = if request.replace { COPY_SUFFIX } else { &request.suffix };
            return Ok(Self { suffix: suffix.to_owned(), new_name: None, old_name: None });
        }
        let old_name = vm.map(|vm| xml::Template::parse(&vm.xml)).transpose()?.map(|vm| vm.name().to_owned());
        if old_name.is_none() && disks > 1 {
            let message = format!("the restore creates no VM, and one name cannot name its {disks} disks");
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("select one disk with --disk"));
        }
        Ok(Self { suffix: format!("-{}", request.new_name), new_name: Some(request.new_name.clone()), old_name })
    }

    pub fn disk(&self, source: &Name) -> String {
        let Some(new_name) = &self.new_name else { return format!("{source}{}", self.suffix) };
        let Some(old_name) = &self.old_name else { return new_name.clone() };
        let own_part = source.as_str().strip_prefix(&format!("{old_name}-")).unwrap_or(source.as_str());
        format!("{new_name}-{own_part}")
    }

    /// The definition of a copy, with its name.
    pub fn vm(&self, text: String) -> Result<String, Refusal> {
        match &self.new_name {
            Some(name) => Ok(xml::with_name(&text, name)?),
            None => Ok(text),
        }
    }
}
