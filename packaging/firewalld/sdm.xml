<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>sdm</short>
  <description>Storage Domain Manager: the member (7400), the worker (7500), and libvirt's live migration of virtual machines (49152-49215).</description>
  <port protocol="tcp" port="7400"/>
  <port protocol="tcp" port="7500"/>
  <port protocol="tcp" port="49152-49215"/>
</service>
