// Node's own API is untyped here: only some packages of Node come with its types, and the result must not depend on that.
declare module "node:*";
declare const Buffer: any;
declare const process: any;
